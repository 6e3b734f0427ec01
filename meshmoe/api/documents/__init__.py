"""Turns attached PDF and Word files into text, for the page and for all chat APIs.

`reader` is the program that parses a file. `extraction` runs it in a process with limits on time and memory, so that no
file can stop a node. `meshmoe.api.prompt.files.attached_files` finds a chat's files, and `meshmoe.api.document_text`
is the page's route.

The model gets only the text. Images, scanned pages and Word's equations are replaced by a note. A PDF is read in the
order in which its producer wrote it, which for word processors, TeX and browsers is the reading order.
"""
