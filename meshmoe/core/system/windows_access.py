"""Builds and reads the access lists that keep a user's files private on Windows."""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import ctypes
import os
from ctypes import byref, c_void_p
from ctypes.wintypes import DWORD, HANDLE
from functools import cache
from pathlib import Path

from meshmoe.core.system import win32
from meshmoe.core.system.windows_files import closing_handle

_TRUSTED = {"S-1-5-18", "S-1-5-32-544", "S-1-3-0", "S-1-3-4"}
"""SYSTEM and Administrators, who can read everything anyway, and the two placeholders for a file's owner."""


def _sid_text(sid: int | None) -> str:
    """Convert the address of a security identifier to its usual form, such as ``S-1-5-18``."""
    text = c_void_p()
    win32.ConvertSidToStringSid(sid, byref(text))
    try:
        return ctypes.wstring_at(text)
    finally:
        win32.LocalFree(text)


@cache
def own_sid() -> str:
    """Return the security identifier of this process's user."""
    token = HANDLE()
    user = ctypes.create_string_buffer(256)
    win32.OpenProcessToken(win32.GetCurrentProcess(), win32.TOKEN_QUERY, byref(token))
    with closing_handle(token.value):
        win32.GetTokenInformation(token, win32.TOKEN_USER, user, len(user), byref(DWORD()))
    return _sid_text(c_void_p.from_buffer(user).value)


@cache
def private_attributes(*, inherited: bool) -> win32.SecurityAttributes:
    """Return an access list with only this user in it. A directory's list is ``inherited`` by its new files."""
    descriptor = c_void_p()
    text = f"D:P(A;{'OICI' if inherited else ''};FA;;;{own_sid()})"
    win32.ConvertStringSecurityDescriptorToSecurityDescriptor(text, 1, byref(descriptor), None)
    return win32.SecurityAttributes(ctypes.sizeof(win32.SecurityAttributes), descriptor, False)


def other_users(path: Path) -> set[str]:
    """Return the users and groups that own a file or have access to it, except this user and administrators."""
    owner = c_void_p()
    access_list = c_void_p()
    descriptor = c_void_p()
    entry = c_void_p()
    what = win32.OWNER_SECURITY_INFORMATION | win32.DACL_SECURITY_INFORMATION
    outputs = byref(owner), None, byref(access_list), None, byref(descriptor)
    if code := win32.GetNamedSecurityInfo(os.fspath(path), win32.SE_FILE_OBJECT, what, *outputs):
        raise ctypes.WinError(code)
    try:
        if not access_list.value or not owner.value:  # FAT has neither
            return {"everyone"}
        found = {_sid_text(owner.value)}
        for index in range(ctypes.c_uint16.from_address(access_list.value + 4).value):  # ACL.AceCount
            win32.GetAce(access_list, index, byref(entry))
            kind = ctypes.c_uint8.from_address(entry.value).value
            if kind == win32.ACCESS_ALLOWED_ACE_TYPE:
                found.add(_sid_text(entry.value + 8))  # ACCESS_ALLOWED_ACE.SidStart
            elif kind != win32.ACCESS_DENIED_ACE_TYPE:
                found.add("users who meet a condition")
        return found - _TRUSTED - {own_sid()}
    finally:
        win32.LocalFree(descriptor)
