# The reader has an incoming webhook of Slack.
need curl jq
python3 "$MANUAL_SETUP/slack.py" >"$MANUAL_STATE/slack.log" 2>&1 &
SLACK_URL=http://127.0.0.1:5002/services/T0/B0/secret
until curl -s -o /dev/null "$SLACK_URL"; do sleep 0.2; done
