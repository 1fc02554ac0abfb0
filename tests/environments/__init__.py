"""Programs, images and URLs on machines with different software. See README.md."""
