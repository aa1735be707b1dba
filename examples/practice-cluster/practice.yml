node_name: n${N}
data_dir: n${N}
http: 127.0.0.${N}:9009
grpc: 127.0.0.${N}:9095
join: 127.0.0.1:9095,127.0.0.2:9095,127.0.0.3:9095
bucket: ./history
enable_admin_api: true
