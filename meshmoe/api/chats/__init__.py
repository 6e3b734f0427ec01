"""The web page's chats, which the node keeps for each person and answers by itself.

A tab only shows a chat and asks for changes. So an answer goes on when its tab closes, and all tabs and devices see the
same chat. `records` has the data, `store` keeps it in a `database`, `edits` changes it, `transcript` turns it into
requests and exports, `answer` runs a request, `keeper` orders all of this, and `routes` serves it to the page.
"""
