# /etc/metrolith/metrolith.yaml of each node of a cluster. Only grpc_advertise and zone differ from machine to machine.
# The unit sets the data directory, /var/lib/metrolith.
http: 0.0.0.0:9009
grpc: 0.0.0.0:9095
# This machine, written as the list below writes it.
grpc_advertise: metrolith-1.example.org:9095
zone: a
# The same list on all machines: the first one named makes the cluster once the others wait for it.
join: metrolith-1.example.org:9095,metrolith-2.example.org:9095,metrolith-3.example.org:9095
bucket: s3://metrics/metrolith
# Lets `metrolith cluster drain` and `remove` in, from whoever reaches the port of HTTP.
enable_admin_api: true

# TLS between the nodes; the user metrolith must be able to read the files.
#grpc_tls:
#  cert_file: /etc/metrolith/tls.crt
#  key_file: /etc/metrolith/tls.key
#  ca_file: /etc/metrolith/ca.crt
#  server_name: metrolith.internal
