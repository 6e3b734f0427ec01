"""Calls to peers and their deadlines, and transfers of weights from peers or the hub."""
