"""The table of API keys: what it stores, and that its copies converge."""

from contextlib import suppress

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.core.errors import RequestError
from meshmoe.mesh.admission.api_keys import KeyTable
from meshmoe.mesh.admission.member_list import MemberList, MemberListState, SecretStaleError, new_secret


def test_only_a_hash_is_stored_and_a_name_is_free_again_after_revocation():
    table = KeyTable()
    key, record = table.create("José", "a", 1, is_admin=False)
    assert key[4:].encode() not in msgspec.msgpack.encode(table.records)
    assert (table.find(key), table.find(key + "x")) == (record, None)
    with pytest.raises(RequestError, match="exists"):
        table.create("josé", "a", 2, is_admin=True)
    table.revoke("JOSÉ")
    _, again = table.create("José", "a", 3, is_admin=False)
    assert (table.is_valid(record.id), table.is_valid(again.id)) == (False, True)


@pytest.mark.parametrize("name", ["", "a b", "-a", "a/b", "a\n", "x" * 33, "Owner", "api-key", "anonymous"])
def test_a_name_that_would_mislead_in_a_log_is_refused(name):
    with pytest.raises(RequestError, match="name"):
        KeyTable().create(name, "a", 1, is_admin=False)


@given(st.lists(st.tuples(st.sampled_from(["create", "revoke", "merge"]), st.integers(0, 2), st.integers(0, 2))))
def test_copies_converge_and_no_revoked_key_comes_back(steps):
    tables = [KeyTable() for _ in range(3)]
    revoked = set()
    for action, at, other in steps:
        table = tables[at]
        named = {one.id for one in table.records if one.name == f"k{other}" and not one.is_revoked}
        if action == "merge":
            table.merge(tables[other].records)
        elif action == "create" and not named:
            table.create(f"k{other}", "a", 1, is_admin=False)
        elif action == "revoke" and named:
            table.revoke(f"k{other}")
            revoked |= named
    for table in tables:
        for other in tables:
            table.merge(other.records)
    assert tables[0].records == tables[1].records == tables[2].records
    assert {one.id for one in tables[0].records if one.is_revoked} == revoked


def test_a_member_with_an_old_secret_can_revoke_keys_but_not_add_any():
    stale = MemberList(MemberListState(new_secret()))
    _, anna = stale.keys.create("anna", "a", 1, is_admin=False)
    current = MemberList(stale.state)
    current.rotate()
    stale.keys.revoke("anna")
    stale.keys.create("mallory", "a", 2, is_admin=True)
    with pytest.raises(SecretStaleError):
        current.merge(next(stale.news()))
    assert current.keys.records == [msgspec.structs.replace(anna, is_revoked=True)]


def test_the_member_list_of_a_release_without_keys_opens():
    secret = new_secret()
    state = msgspec.msgpack.decode(msgspec.msgpack.encode([secret, [], [], [], []]), type=MemberListState)
    assert state == MemberListState(secret)


def test_a_replaced_key_keeps_its_person_and_a_new_one_only_if_it_inherits():
    table = KeyTable()
    _, first = table.create("anna", "a", 1, is_admin=True)
    _, second = table.renew("ANNA", "a", 1)
    assert (table.person_of(second), second.name, second.is_admin) == (first.id, "anna", True)
    assert not table.is_valid(first.id)
    table.revoke("anna")
    _, other = table.create("anna", "a", 1, is_admin=False)
    _, last = table.renew("anna", "a", 1)
    assert (table.person_of(last), last.is_admin, table.former_people("anna")) == (other.id, False, [first.id])
    table.inherit("anna")
    assert (table.person_of(last), table.former_people("anna")) == (first.id, [])
    with pytest.raises(RequestError, match="has a valid key"):
        table.erase("anna")


@given(st.lists(st.tuples(st.sampled_from(["create", "renew", "revoke", "inherit", "erase", "merge"]), st.booleans())))
def test_copies_agree_on_people_and_no_valid_key_belongs_to_an_erased_one(steps):
    tables = [KeyTable(), KeyTable()]
    for action, at in steps:
        table = tables[at]
        with suppress(RequestError):
            if action == "merge":
                table.merge(tables[not at].records)
            elif action == "create":
                table.create("anna", "a", 1, is_admin=False)
            elif action == "renew":
                table.renew("anna", "a", 1)
            else:
                getattr(table, action)("anna")
    tables[0].merge(tables[1].records)
    tables[1].merge(tables[0].records)
    assert tables[0].records == tables[1].records
    for record in tables[0].records:
        assert record.is_revoked or not tables[0].get(tables[0].person_of(record)).is_erased
