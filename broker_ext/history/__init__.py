"""How consumers read the history: readers, cursors, stored records and the resume check."""
