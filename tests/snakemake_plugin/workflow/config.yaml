factor: 10
