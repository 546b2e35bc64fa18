"""The timeline of an execution: its calls as rows on one time axis.

| module | job |
| --- | --- |
| ``calls`` | arranges journal keys as a tree of calls and branches, and folds repeated ones |
| ``story`` | reads one execution's records from the store, no more than the visible rows need |
| ``spans`` | derives the periods of work and waiting from a record |
| ``captions`` | names a row |
| ``rows`` | walks the tree, as far as it is unfolded |
| ``selection`` | reads the details of the selected row |
| ``axis`` | maps times to positions, and cuts long waits |
| ``page`` | reads the reader's choices from the address, and builds the template's context |

Only stored times are drawn. A call whose start an earlier release did not record is a mark at its end.
"""
