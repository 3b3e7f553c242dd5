"""Namespaces: typed views of the keys with one prefix.

Begin with `client/_async/namespaces.py`, which has the calls. Each then passes these files in order:

    translation.py      translates the keys and the values; `comparison.py` compares values for conditions
    codecs.py           serializes the values
    typed_json.py       the codec for models and dataclasses; `type_schema.py` reads their aliases and fields
    unknown_fields.py   keeps a write from erasing the stored fields that such a type lacks

It may import `client/` and `wire/`.
"""
