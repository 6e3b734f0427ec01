"""Resolves ``allOf``, ``anyOf``, ``oneOf``, ``not``, conditions and dependencies into a plain choice of forms.

It works on one value at a time, in two steps. The *outline* intersects all that a value must fit. Then what it must not
fit is subtracted. That comes last because only the complete outline tells which members an object generates, and most
alternatives of a ``oneOf`` are then evidently disjoint.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from meshmoe.chat.schema import algebra
from meshmoe.chat.schema.languages import complement, union
from meshmoe.chat.schema.shapes import Array, Constants
from meshmoe.chat.schema.terms import EVERY_CASE, FALSE, Case, Exclusion, Flaw, Form, Members, Term, Terms

_STEPS_MAX = 400_000
"""Limits the work for one schema to a few seconds. A step is about one member of an intersected object."""

_CASES_MAX = 512
"""The most alternatives that combining may produce for one value. The parser follows all of them at once."""

_FRAMES_MAX = 600
"""Limits the recursion through schemas that apply to one value. Python allows 1000 frames."""

_LOOKAHEAD_LEVELS = 3
"""How many levels of required members are searched for a contradiction."""

_TOO_MANY = "has too many combinations"


class TooComplexError(Exception):
    """A schema takes too much work. The argument is the `Flaw` to report."""


class _UnfinishedError(Exception):
    """A look at a member has led back to a schema whose outline is still being computed."""


class Combiner:
    """Resolves the terms of one schema.

    Args:
        is_strict: If not, an alternative of a ``oneOf`` that another one covers is kept, as its author has meant it.
    """

    def __init__(self, *, is_strict: bool) -> None:
        self._is_strict = is_strict
        self._steps = 0
        self._frames = 0
        self._unfinished = set[Term | frozenset[Term]]()
        self._is_looking_ahead = False
        self._origin = Flaw("the schema", "#", _TOO_MANY)
        """The keyword that has been resolved last, which is blamed if the work runs out."""
        self._outlines: dict[Term | frozenset[Term], list[Case]] = {}
        self._cases: dict[frozenset[Term], list[Case]] = {}
        self._negations: dict[frozenset[Term], Terms] = {}
        self._tags: dict[Members, dict[str, set[object]]] = {}
        self.conflicts: dict[frozenset[Term], Flaw] = {}
        """The keywords that have left a value without any form, although some might be valid."""

    def cases(self, terms: Terms) -> list[Case]:
        """Return the alternatives for a value that fits some schemas. They have nothing left to exclude.

        Raises:
            TooComplexError: The schema has used up its work.
        """
        key = frozenset(terms)
        if key not in self._cases:
            outline = self._outline(terms)
            self._cases[key] = outline  # A value that contains itself sees only the outline.
            intended = [case for case in outline if case.is_declared or not case.is_unintended]
            found = self._resolved(intended, key)
            if not found and len(intended) < len(outline):
                found = self._resolved(outline, key)
            self._cases[key] = found
        return self._cases[key]

    def spend(self, steps: int) -> None:
        """Count some work. Raises `TooComplexError` if there has been too much."""
        self._steps += steps
        if self._steps > _STEPS_MAX:
            raise TooComplexError(self._origin)

    @contextmanager
    def _deeper(self, place: str, frames: int, unfinished: Term | frozenset[Term] | None = None) -> Iterator[None]:
        """Account for a level of recursion, in which the outline of ``unfinished`` is computed."""
        if self._frames > _FRAMES_MAX:
            raise TooComplexError(Flaw("$ref", place, "leads through too many other schemas"))
        added = set() if unfinished is None else {unfinished}
        self._frames += frames
        self._unfinished |= added
        try:
            yield
        finally:
            self._frames -= frames
            self._unfinished -= added

    def _outline(self, terms: Terms) -> list[Case]:
        if len(terms) <= 1:
            return self._outline_of(terms[0]) if terms else EVERY_CASE
        key = frozenset(terms)
        if key in self._unfinished:
            raise _UnfinishedError
        if key not in self._outlines:
            found = EVERY_CASE
            with self._deeper(terms[0].place, 10, key):
                for term in terms:
                    found = self._product(found, self._outline_of(term), Flaw("allOf", term.place, _TOO_MANY))
            self._outlines[key] = found
        return self._outlines[key]

    def _outline_of(self, term: Term) -> list[Case]:
        if term in self._outlines:
            return self._outlines[term]
        if term in self._unfinished and self._is_looking_ahead:
            raise _UnfinishedError
        if term in self._unfinished:
            return _with_flaws(EVERY_CASE, [Flaw("$ref", term.place, "refers to itself")])
        found = EVERY_CASE if term.cases is None else term.cases
        if term.parts or term.choices:
            with self._deeper(term.place, 2, term):
                for part in term.parts:
                    found = self._product(found, self._outline_of(part), Flaw("allOf", term.place, _TOO_MANY))
                for keyword, choices in term.choices:
                    others = list(dict.fromkeys(case for choice in choices for case in self._outline_of(choice)))
                    found = self._product(found, others, Flaw(keyword, term.place, _TOO_MANY))
        if term.unevaluated_members or term.unevaluated_items:
            found = [_with_unevaluated(case, term) for case in found]
        if term.excluded:
            self.spend(len(found) * len(term.excluded) // 16)
            found = [case._replace(excluded=(*case.excluded, *term.excluded)) for case in found]
        self._outlines[term] = _with_flaws(found, term.flaws)
        return self._outlines[term]

    def _product(self, cases: list[Case], others: list[Case], origin: Flaw) -> list[Case]:
        """Intersect two choices. If the result would be too long, the second is ignored, and that is a flaw."""
        if cases is EVERY_CASE or others is EVERY_CASE:
            return others if cases is EVERY_CASE else cases
        self._origin = origin
        found = [each for case in cases for other in others for each in self._both(case, other)]
        if len(found) > 1:
            found = [case for case in dict.fromkeys(found) if not self._is_contradictory(case.form, 1)] or found[:1]
        return _with_flaws(cases, [origin]) if len(found) > max(_CASES_MAX, len(cases), len(others)) else found

    def _both(self, first: Case, second: Case) -> list[Case]:
        self.spend(_size(first.form) + _size(second.form) if type(first.form) is type(second.form) else 1)
        return [
            Case(
                form,
                first.excluded + second.excluded,
                first.flaws or second.flaws,
                first.doubts or second.doubts,
                first.is_declared or second.is_declared,
                first.is_unintended or second.is_unintended,
            )
            for form in algebra.both(first.form, second.form)
        ]

    def _is_contradictory(self, form: Form, levels: int) -> bool:
        """Return whether the outlines of a form's required children show that no value fits it."""
        if not levels:
            return False
        for terms in _required_children(form):
            if FALSE in terms:
                return True
            if len(terms) > 1 and all(self._is_contradictory(each.form, levels - 1) for each in self._peek(terms)):
                return True
        return False

    def _peek(self, terms: Terms) -> list[Case]:
        """Return the outline of a child. If that depends on an unfinished outline, it may be anything."""
        was_looking_ahead = self._is_looking_ahead
        self._is_looking_ahead = True
        try:
            return self._outline(terms)
        except _UnfinishedError:
            return EVERY_CASE
        finally:
            self._is_looking_ahead = was_looking_ahead

    def _resolved(self, outline: list[Case], key: frozenset[Term]) -> list[Case]:
        found = []
        for case in outline:
            remaining = self._subtracted(case)
            lost_to = [each.origin for each in case.excluded if each.origin.keyword == "oneOf"] if not remaining else []
            if lost_to and not self._is_strict and not self._is_contradictory(case.form, 1):
                kept = tuple(each for each in case.excluded if each.origin.keyword != "oneOf")
                remaining = self._subtracted(case._replace(excluded=kept))
            if case.excluded and not remaining:
                self.conflicts.setdefault(key, case.excluded[0].origin)
            found += remaining
        return list(dict.fromkeys(found))

    def _subtracted(self, case: Case) -> list[Case]:
        """Subtract all that a case excludes."""
        if not case.excluded:
            return [case]
        found = [case._replace(excluded=())]
        for term, origin in dict.fromkeys(case.excluded):
            with self._deeper(origin.place, 10):
                for unwanted in self._outline_of(term):
                    self._origin = origin._replace(why=_TOO_MANY)
                    found = list(
                        dict.fromkeys(each for kept in found for each in self._without(kept, unwanted, origin))
                    )
                    if len(found) > _CASES_MAX:
                        return _with_flaws([case._replace(excluded=())], [origin._replace(why=_TOO_MANY)])
        return found

    def _without(self, case: Case, unwanted: Case, origin: Flaw) -> list[Case]:
        self.spend(1)
        if self._have_different_tags(case.form, unwanted.form):
            return [case]
        is_scalar = not isinstance(case.form, Array | Members)
        forms = algebra.without(case.form, unwanted.form, self._negation) if is_scalar else []
        if is_scalar and _are_same(forms, case.form):
            return [case]
        if not is_scalar:
            if unwanted.doubts and type(case.form) is type(unwanted.form):
                return _with_flaws([case], unwanted.doubts)
            common = self._both(case, unwanted)
            if all(self._is_contradictory(each.form, _LOOKAHEAD_LEVELS) for each in common):
                return [case]
            forms = algebra.without(case.form, unwanted.form, self._negation)
            self.spend(sum(map(_size, forms)))
            forms = [form for form in forms if all(map(self.cases, _required_children(form)))]
        if unwanted.flaws:
            return _with_flaws([case], unwanted.flaws)
        found = [case._replace(form=form) for form in forms]
        for term, _ in unwanted.excluded:  # What the unwanted schema itself excludes is wanted again.
            for again in self._product([case], self._outline_of(term), origin._replace(why=_TOO_MANY)):
                if not self._is_contradictory(again.form, 1):
                    found += self._subtracted(again)
        return found

    def _have_different_tags(self, form: Form, other: Form) -> bool:
        """Return whether two objects require different values of one member, as in a discriminated union."""
        if not isinstance(form, Members) or not isinstance(other, Members):
            return False
        others = self._tags_of(other)
        return any(name in others and tags.isdisjoint(others[name]) for name, tags in self._tags_of(form).items())

    def _tags_of(self, form: Members) -> dict[str, set[object]]:
        if form not in self._tags:
            self._tags[form] = {}
            for name in form.required:
                forms = [case.form for case in self._outline(form.member(name))]
                lists = [each.values for each in forms if isinstance(each, Constants)]
                if len(lists) == len(forms):
                    self._tags[form][name] = {value for values in lists for value in values}
        return self._tags[form]

    def _negation(self, terms: Terms) -> Terms:
        """Return the same term for the same schemas, so that a recursive schema has finitely many."""
        key = frozenset(terms)
        if key not in self._negations:
            place = terms[0].place
            exclusion = Exclusion(Term(place, parts=list(terms)), Flaw("not", place))
            self._negations[key] = (Term(place, excluded=[exclusion]),)
        return self._negations[key]

    def is_negated(self, terms: Terms) -> bool:
        """Return whether some schemas include one that subtracting has added."""
        return any(
            self._negations.get(frozenset(each.term.parts)) == (term,) for term in terms for each in term.excluded
        )


def _are_same(forms: list[Form], form: Form) -> bool:
    if isinstance(form, Constants):
        return any(isinstance(each, Constants) and len(each.values) == len(form.values) for each in forms)
    return form in forms


def _size(form: Form) -> int:
    if isinstance(form, Members):
        return 2 + len(form.listed) + len(form.required)
    if isinstance(form, Constants):
        return 1 + len(form.values) // 8
    return 2 + len(form.first) if isinstance(form, Array) else 2


def _required_children(form: Form) -> Iterable[Terms]:
    if isinstance(form, Members):
        return map(form.member, form.required)
    if isinstance(form, Array):
        return map(form.item, range(min(form.least, len(form.first) + 1)))
    return ()


def _with_flaws(cases: list[Case], flaws: Sequence[Flaw]) -> list[Case]:
    return [case._replace(flaws=case.flaws or tuple(flaws)) for case in cases] if flaws else cases


def _with_unevaluated(case: Case, term: Term) -> Case:
    """Apply ``unevaluatedProperties`` and ``unevaluatedItems`` to what one alternative leaves undescribed."""
    form = case.form
    if isinstance(form, Members) and term.unevaluated_members:
        keyword = "unevaluatedProperties"
        undescribed = complement(union(*(language for language, _ in form.rules)))
        form = replace(form, rules=(*form.rules, (undescribed, term.unevaluated_members)))
    elif isinstance(form, Array) and term.unevaluated_items and not form.rest:
        keyword = "unevaluatedItems"
        form = replace(form, rest=term.unevaluated_items)
    else:
        return case
    # A value may fit other alternatives too, and those describe more of it.
    doubts = (Flaw(keyword, term.place, "cannot be negated"),) if _has_choices(term) else case.doubts
    return case._replace(form=form, doubts=doubts)


def _has_choices(term: Term) -> bool:
    seen = {term}
    waiting = [term]
    while waiting:
        each = waiting.pop()
        if any(keyword == "anyOf" for keyword, _ in each.choices):
            return True
        inner = {*each.parts, *(choice for _, choices in each.choices for choice in choices)} - seen
        seen |= inner
        waiting += inner
    return False
