"""Released protocols that meshmoe itself no longer needs. Programs may still implement and extend them."""

from typing import Any, Protocol


class ServedModel(Protocol):
    """What the API needs of a model. `meshmoe.node.served_model.ServedModel` describes the members."""

    model_name: str = ""
    model_aliases: Any = ()
    fingerprint: str = ""
    tokenizer: Any = None
    vision: Any = None
    vocabulary_size: int
    context_tokens: int
    sampling: Any = None

    def require_ready(self) -> None:
        """Raise a `MeshmoeError` unless a request would be served now."""

    def generate(self, request: Any) -> Any:
        """Run a generation, as an asynchronous context manager that yields its events."""
