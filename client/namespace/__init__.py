"""Namespaces: typed views of the keys with one prefix. Begin with `_async/namespaces.py`. A call passes these files in order:

_async/namespaces.py              `AsyncNamespace`, which has the clerk's calls with the application's types
translation.py      translates the keys and the values; `comparison.py` compares values for conditions
codecs.py           serializes the values
typed_json.py       the codec for models and dataclasses; `type_schema.py` reads their aliases and fields
unknown_fields.py   keeps a write from erasing the stored fields that such a type lacks
"""
