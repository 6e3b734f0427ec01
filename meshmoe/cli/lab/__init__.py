"""The commands for developers. They import `meshmoe.lab` only when they run."""
