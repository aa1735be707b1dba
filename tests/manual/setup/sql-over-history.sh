need duckdb
