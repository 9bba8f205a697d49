"""Programs that the demo runs as child processes and kills."""
