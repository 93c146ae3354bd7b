"""The time that sharded actors need to reply again after a kill: `nox -s faults -- kills`."""
