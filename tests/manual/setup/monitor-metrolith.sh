# Stands in for the reader's Alertmanager and copy of the repository.
need alertmanager amtool jq openssl prometheus promtool
repository=$MANUAL_SETUP/../../..
echo '{route: {receiver: nobody}, receivers: [{name: nobody}]}' >"$MANUAL_STATE/alertmanager.yml"
alertmanager --config.file="$MANUAL_STATE/alertmanager.yml" --storage.path="$MANUAL_STATE/alertmanager" \
  --web.listen-address=127.0.0.1:9093 --cluster.listen-address= >alertmanager.log 2>&1 &
