node_name: ${REGION}-1
zone: ${REGION}
data_dir: ${REGION}
http: ${ADDRESS}:9009
grpc: ${ADDRESS}:9095
join: 127.0.0.1:9095,127.0.0.2:9095,127.0.0.3:9095
bucket: ./history
enable_admin_api: true
