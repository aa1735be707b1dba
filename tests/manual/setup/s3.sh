# Starts an S3 server with the empty buckets that the arguments name: SeaweedFS if it is installed, or else moto.
export AWS_ENDPOINT_URL=http://127.0.0.1:9000 AWS_ALLOW_HTTP=true
export AWS_REGION=us-east-1 AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=test
if command -v weed; then
  # It names sockets in /tmp after these ports, so pages that run side by side need different ones.
  grpc=$((20000 + RANDOM % 3000 * 4))
  env -C "$MANUAL_STATE" weed server -ip=127.0.0.1 -ip.bind=127.0.0.1 -dir=. -master.telemetry=false \
    -master.volumeSizeLimitMB=64 -volume.max=64 -filer -filer.localSocket=filer.sock \
    -s3 -s3.port=9000 -s3.port.iceberg=0 -s3.localSocket=s3.sock -s3.port.grpc=$grpc \
    -master.port.grpc=$((grpc + 1)) -volume.port.grpc=$((grpc + 2)) -filer.port.grpc=$((grpc + 3)) \
    >"$MANUAL_STATE/s3.log" 2>&1 &
  create_bucket() { curl -fs "$AWS_ENDPOINT_URL/status" && curl -fs -X POST "http://127.0.0.1:8888/buckets/$1/"; }
else
  need moto_server
  moto_server -H 127.0.0.1 -p 9000 >"$MANUAL_STATE/s3.log" 2>&1 &
  create_bucket() { curl -fs -X PUT "$AWS_ENDPOINT_URL/$1"; }
fi
for bucket; do
  until create_bucket "$bucket"; do sleep 0.5; done
done
