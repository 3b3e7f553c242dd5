"""`transactional` works on methods, and still passes the transaction first wherever that has worked."""

from functools import wraps

from shardkv import AsyncTransaction
from tests.server.four_shards import against_one_group


def swapped(method):
    @wraps(method)
    async def call(tx, self, *arguments):
        return await method(self, tx, *arguments)

    return call


def account_class(view):
    class Account:
        key = "balance"

        @view.transactional
        async def method(self, tx, amount):
            tx.add(self.key, amount)

        @classmethod
        @view.transactional(attempts=2)
        async def of_class(cls, tx):
            return await tx.get(cls.key)

        @staticmethod
        @view.transactional
        async def static(tx, account):
            tx.add(account.key, 1)

        @view.transactional
        async def transaction_first(tx, self):
            tx.add(self.key, 10)

        @view.transactional
        @swapped
        async def wrapped(self, tx):
            tx.add(self.key, 100)

        async def undecorated(self, tx, other):
            tx.add(other.key, 1000)

    class Savings(Account):
        pass

    return Savings


@against_one_group
async def test_each_kind_of_method_gets_its_object_and_the_transaction(group, clerk):
    for view in (clerk, clerk.namespace("bank/")):
        account = account_class(view)()
        await account.method(10_000)
        await account.method(amount=10_000)
        await account.static(account)
        await account.transaction_first()
        await account.wrapped()
        await view.transact(account.undecorated, account)
        assert await account.of_class() == b"21111"
    assert await clerk.transact(AsyncTransaction.get, "balance") == b"21111"
