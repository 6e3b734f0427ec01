"""A small typed Python client for a node: ``meshmoe.connect()`` and ``meshmoe.connect_async()``.

    with meshmoe.connect() as mesh:
        print(mesh.complete("telescope: an", max_tokens=32).text)
        for piece in mesh.stream_chat("What is a mesh?"):
            print(piece, end="", flush=True)

The asynchronous client has the same methods as coroutines, and works under trio and asyncio. If you already use the
``openai`` package you need neither client, because the node serves the OpenAI API.
"""

from meshmoe.client.answer import Answer, Message, Options
from meshmoe.client.mesh import AsyncMesh, Mesh, connect, connect_async
from meshmoe.core.errors import NoNodeError

__all__ = ["Answer", "AsyncMesh", "Mesh", "Message", "NoNodeError", "Options", "connect", "connect_async"]
