"""Remote computation: the client and server through which nodes run experts and layer ranges for each other."""
