"""Caches results for each tokenizer, and checks that its chat template works."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, wraps
from itertools import product
from typing import Any, Concatenate
from weakref import WeakKeyDictionary, ref

from jinja2 import TemplateError, TemplateSyntaxError

from meshmoe.core.errors import brief


def template_problem(tokenizer: Any) -> str:
    """Return why a tokenizer's chat template cannot render even the simplest chat, or an empty string."""
    templates = tokenizer.chat_template
    for template in templates.values() if isinstance(templates, dict) else filter(None, [templates]):
        errors: list[Exception] = []
        for content, tools in product(("Hi", [{"type": "text", "text": "Hi"}]), (None, list[Any]())):
            try:
                chat = [{"role": "user", "content": content}]
                tokenizer.apply_chat_template(chat, tools, chat_template=template, tokenize=False)
            except Exception as error:  # a template is arbitrary code
                errors.append(error)
        if errors and isinstance(errors[0], TemplateSyntaxError):
            return f"its chat template is not valid Jinja (line {errors[0].lineno}: {brief(errors[0])})"
        # A plain TemplateError is the template's own refusal. Named templates expect documents or tools.
        if len(errors) == 4 and template is templates and TemplateError not in map(type, errors):
            return f"its chat template fails on the simplest chat ({brief(errors[0])})"
    return ""


def per_tokenizer[**P, T](function: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    """Cache a function's latest results for each tokenizer, its first argument, without keeping the tokenizer alive."""
    caches = WeakKeyDictionary[Any, Callable[..., T]]()

    @wraps(function)
    def cached(tokenizer: Any, /, *args: Any, **kwargs: Any) -> T:
        if (cache := caches.get(tokenizer)) is None:
            weak = ref(tokenizer)
            cache = caches[tokenizer] = lru_cache(maxsize=4)(lambda *rest, **named: function(weak(), *rest, **named))
        return cache(*args, **kwargs)

    return cached
