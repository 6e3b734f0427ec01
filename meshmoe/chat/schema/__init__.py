"""The only reader of clients' JSON schemas. Grammars, the parser of tool calls and the final check all use its result.

`normalize.normalize` turns a schema into a graph of `shapes`, without references, combinations or annotations:

1. `references` finds what a ``$ref`` names.
2. `keywords` reads each subschema, in any draft's spelling. `patterns` and `formats` become `languages`.
3. `algebra` intersects and subtracts shapes, which `combining` uses to resolve ``allOf``, ``oneOf``, ``not`` and so on.
4. `normalize` links the results, and removes every shape that no value fits, so that a grammar has no dead end.

Every value that a strict result generates is valid under the original schema, except that a time has no offset if its
``pattern`` forbids one. The reverse does not always hold:

- If an object lists ``properties`` and says nothing about others, none are generated.
- A schema without ``type`` that describes members, items or text generates only that type.
- A ``format`` generates its common spellings; for example, no leap seconds. An unknown format restricts nothing.
- An array that must differ from another schema's ``items`` does so in its first item.
"""
