# Stands in for Thanos: an S3 server with the blocks of an HA pair, and a Prometheus in place of Thanos Query.
need moto_server prometheus promtool
export AWS_ENDPOINT_URL=http://127.0.0.1:9000 AWS_ALLOW_HTTP=true
export AWS_REGION=us-east-1 AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=test
moto_server -H 127.0.0.1 -p 9000 >s3.log 2>&1 &
until curl -so /dev/null "$AWS_ENDPOINT_URL"; do sleep 0.2; done
python3 "$MANUAL_SETUP/thanos_bucket.py"

prometheus --config.file=/dev/null --storage.tsdb.path=thanos-query --web.listen-address=127.0.0.1:10902 >thanos-query.log 2>&1 &
until curl -fso /dev/null http://127.0.0.1:10902/-/ready; do sleep 0.2; done

mkdir rules dashboards
echo 'groups: [{name: jobs, rules: [{record: "job:up:count", expr: "count_over_time(up[1d])"}]}]' >rules/jobs.yml
echo '{"title": "Jobs", "panels": [{"title": "Up", "targets": [{"expr": "avg_over_time(up[1d])"}]}]}' >dashboards/jobs.json
