"""Released commands of ``meshmoe bench`` that no page uses. They still run, but help does not list them."""
