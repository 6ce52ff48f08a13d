"""Objects that other programs have written, and that files refer to after `keelfs import`. Nothing here can change one."""
