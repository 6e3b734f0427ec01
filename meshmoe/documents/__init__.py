"""Turns attached PDF and Word files into text, for the page, the terminal and all chat APIs.

Every visible word and figure arrives in its place, or a note says what is missing. Hidden text does not arrive.

`pdf` and `word` parse the files, and return a `document.Document`. `reader` is the program that calls them, and
`extraction` runs it in a process with limits on time and memory, so that no file can stop a node.
`meshmoe.api.prompt.files.attached_files` finds a chat's files, and `meshmoe.api.document_text` is the page's route.
"""
