# The reader has an OpenID Connect provider, and a browser.
PATH=$METROLITH_TOOLS/oauth2-proxy/bin:$PATH
need curl jq openssl oauth2-proxy oidc-provider-mock
ISSUER=http://127.0.0.1:9400 CLIENT_SECRET=secret
oidc-provider-mock --user-claims '{"sub": "reader", "email": "reader@example.org", "groups": ["staff", "shop"]}' \
  >"$MANUAL_STATE/provider.log" 2>&1 &
curl -sf -o /dev/null --retry 120 --retry-delay 1 --retry-connrefused "$ISSUER/.well-known/openid-configuration"

# The requests of a person who signs in, acknowledges the alert and signs out.
cat >"$MANUAL_STATE/bin/xdg-open" <<'END'
#!/usr/bin/env bash
set -euxo pipefail
site=${1%/ui/*}
browse() { curl -sS -b "$MANUAL_STATE/cookies" -c "$MANUAL_STATE/cookies" "$@"; }
form=$(browse -o /dev/null -w '%{redirect_url}' "$site/oauth2/start?rd=${1#"$site"}")
[ "$(browse -fL -o /dev/null -w '%{url_effective}' -d sub=reader "$form")" = "$1" ]
browse -f "$site/alertmanager/api/v2/alerts" | jq -e 'map(.labels.team) == ["shop"]'
jq -n '{matchers: [{name: "alertname", value: "TargetDown", isRegex: false}], startsAt: (now | todate),
  endsAt: (now + 3600 | todate), createdBy: "somebody else", comment: "I am on it", annotations: {until: "resolved"}}' |
  browse -f -H "Origin: $site" -H 'Content-Type: application/json' -d @- "$site/alertmanager/api/v2/silences"
browse -f "$site$(browse -f "$site/api/v1/status/session" | jq -r .data.signOutUrl)"
[ "$(browse -o /dev/null -w '%{http_code}' -H 'Accept: application/json, */*' "$site/api/v1/labels")" = 401 ]
END
chmod +x "$MANUAL_STATE/bin/xdg-open"
