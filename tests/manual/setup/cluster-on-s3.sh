# Stands in for S3: a moto server with the empty bucket "metrics".
need moto_server openssl promtool
moto_server -H 127.0.0.1 -p 9000 >"$MANUAL_STATE/s3.log" 2>&1 &
export AWS_ENDPOINT_URL=http://127.0.0.1:9000 AWS_ALLOW_HTTP=true
export AWS_REGION=us-east-1 AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=test
until curl -fs -X PUT "$AWS_ENDPOINT_URL/metrics"; do sleep 1; done
