"""Code shared by all commands: options, output, exit codes, progress and Ctrl-C handling."""
