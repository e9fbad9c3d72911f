"""The interface that methods are written against: nodes, messages and the trace."""
