channels: [conda-forge]
dependencies: [ripgrep]
