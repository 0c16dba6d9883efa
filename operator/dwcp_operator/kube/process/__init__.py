"""The operator's process, behind handlers.py: its options, leader election, loops and watches."""
