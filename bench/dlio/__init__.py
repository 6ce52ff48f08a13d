"""The workloads of MLPerf Storage, scaled down."""
