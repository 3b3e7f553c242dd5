"""Backup stores, which keep named objects in a directory or an S3 bucket.

The other folders read and write objects only through `Store`. Begin with `store.py`:

    store.py            the interface, its implementation in a directory, and the chunks
    open.py             opens a store by its URL
    object_store.py     the implementation for S3
    aws_session.py      finds the credentials, endpoint and region for S3
    encryption.py       encrypts the objects of another store
    read_ahead.py       fetches the next objects while the caller uses one
    clusters.py         tells apart the clusters that share a store

It may import `backup/*.py`.
"""
