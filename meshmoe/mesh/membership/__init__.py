"""Failure detection: SWIM with Lifeguard's local health. A state machine without I/O.

`Membership` takes events and the time, and returns effects. `meshmoe.mesh.membership.config` has its parameters.

These rules for the table of members differ from memberlist's:

- Nodes that have left are contacted, one at random every 10 s. Otherwise two nodes that leave, restart at once and
  welcome each other would form a separate mesh that nobody else learns about.
- Unknown nodes are added only as alive or suspect. Accepting reports of unknown dead nodes would pass their records
  around forever.
- A member's address comes from its own last hello or probe, whatever other nodes report. Its next probe therefore
  corrects a stale address.
- A later generation of a name replaces the earlier one immediately. If two running nodes have the same name, the
  earlier one learns of the later one and goes silent. A node that restarts with its clock set back is told which
  generation it must exceed.

So do these rules for probes and suspicions:

- A probe is repeated within its window, where memberlist falls back to a TCP ping. At 50% loss, one attempt fails 75%
  of the time, and eight attempts fail 10% of the time.
- A member whose connection still answers the transport's pings is busy, and is suspected only after 30 s. A crash
  breaks the connection at once, and a freeze or a pulled cable within 2 s.
- A member whose port is closed has exited. It is dead unless it answers one probe of 0.3 s, directly or through others.
- A node that receives a suspicion probes the suspect itself, in every window, and never declares dead a member that it
  has reached in the meantime. This produces confirmations immediately, so real failures are detected in the minimum
  time. Each such probe carries the suspicion, so one round trip clears a false one. The cost is that every node probes
  a suspect for 4 to 5 s.
- Packet loss does not lengthen suspicion timeouts. At 50% loss every node's local health score rises, and scaling by it
  would leave failures undetected. Lag of the node's own event loop does lengthen them, because silence proves nothing
  while the node was not listening.
- A pause, such as SIGSTOP or suspend, is detected when a timer is more than 2 s overdue. The node then drops its
  outstanding probes, restarts its suspicions, and requests the tables of two members. If it was declared dead, the next
  ack says so, and it refutes that.
- Dead nodes are probed for an hour, one at random every 2 s, so partitions heal on their own. A node that returns
  receives the whole table, so every node that either side wrongly declared dead can refute it.
"""
