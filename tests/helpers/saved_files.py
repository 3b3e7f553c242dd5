"""The forms in which people, editors, Windows and spreadsheets save a text file."""

import codecs


def forms(text):
    """The bytes of files with the same content as `text`, by the name of their form."""
    windows = text.replace("\n", "\r\n")
    return {
        "as it is": text.encode(),
        "by Notepad": codecs.BOM_UTF8 + windows.encode(),
        "by an editor on Windows": windows.encode(),
        "by PowerShell": codecs.BOM_UTF16_LE + windows.encode("utf-16-le"),
        "in UTF-16 of the other byte order": codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
        "in UTF-32": codecs.BOM_UTF32_LE + text.encode("utf-32-le"),
        "by an old Mac": text.replace("\n", "\r").encode(),
        "without its last line end": text.rstrip("\n").encode(),
        "with blanks behind each line": text.replace("\n", " \t\n").encode(),
        "with blank lines around it": f"\n \n{text}\n  \n".encode(),
    }


FORMS = list(forms(""))
