"""A user directory in FastAPI: typed records, a unique secondary index on the email address, and paging.

Start a cluster as examples/README.md describes, and run this in the checkout:

    pip install "fastapi>=0.121" uvicorn
    uvicorn --app-dir examples fastapi_service:app
"""

from collections.abc import AsyncIterator
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException, Path, Query
from pydantic import BaseModel, Field

from shardkv import TEXT, AsyncShardClerk, AsyncTransaction, TransactionConflict, TypedJson

# Keys have 1 to 4,096 bytes, including the prefix.
UserId = Annotated[str, Path(max_length=100)]
Email = Annotated[str, Field(min_length=3, max_length=254)]


class User(BaseModel):
    name: str
    email: Email


class Page(BaseModel):
    users: dict[str, User]
    next: str | None  # Pass it as `after` to get the next page.


# The clerk connects on first use, and disconnects when the server's event loop ends.
clerk = AsyncShardClerk.from_env()
users = clerk.namespace("users/", codec=TypedJson(User))
ids_by_email = clerk.namespace("emails/", codec=TEXT)

app = FastAPI()


async def transaction() -> AsyncIterator[AsyncTransaction]:
    """Give a request its own transaction. Unlike `transactional`, this makes only one attempt."""
    try:
        async with clerk.transaction() as tx:
            yield tx
    except TransactionConflict:
        raise HTTPException(409, "another request has changed the same data: try again") from None


# With this scope, FastAPI commits before it replies. Without it, a failed commit would follow a success status.
RequestTransaction = Annotated[AsyncTransaction, Depends(transaction, scope="function")]


@clerk.transactional
async def save(tx: AsyncTransaction, user_id: str, user: User) -> None:
    """Write the record and its index entry atomically."""
    records, index = users.within(tx), ids_by_email.within(tx)
    if await index.get(user.email, user_id) != user_id:
        raise HTTPException(409, "another user has this email address")
    if (previous := await records.get(user_id)) is not None:
        index.delete(previous.email)
    records.put(user_id, user)
    index.put(user.email, user_id)


@clerk.transactional
async def look_up(tx: AsyncTransaction, email: str) -> dict[str, User]:
    """Read the index entry and its record at one point in time."""
    user_id = await ids_by_email.within(tx).get(email)
    if user_id is None or (user := await users.within(tx).get(user_id)) is None:
        raise HTTPException(404, "no user has this email address")
    return {user_id: user}


@app.put("/users/{user_id}", status_code=204)
async def put_user(user_id: UserId, user: User) -> None:
    await save(user_id, user)


@app.delete("/users/{user_id}", status_code=204)
async def delete_user(user_id: UserId, tx: RequestTransaction) -> None:
    user = await users.within(tx).get(user_id)
    if user is None:
        raise HTTPException(404, "no such user")
    users.within(tx).delete(user_id)
    ids_by_email.within(tx).delete(user.email)


@app.get("/users/{user_id}")
async def get_user(user_id: UserId) -> User:
    user = await users.get(user_id)
    if user is None:
        raise HTTPException(404, "no such user")
    return user


@app.get("/emails/{email}")
async def find_user(email: Email) -> dict[str, User]:
    return await look_up(email)


@app.get("/users")
async def list_users(
    after: Annotated[str | None, Query(max_length=100)] = None, limit: Annotated[int, Query(ge=1, le=1000)] = 20
) -> Page:
    page = {user_id: user async for user_id, user in users.scan(after=after, limit=limit)}
    return Page(users=page, next=next(reversed(page)) if len(page) == limit else None)
