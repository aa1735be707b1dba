prometheus: {enabled: true}
alertmanager: {enabled: true}
prometheusOperator: {enabled: true}
# The file with the token of the service account.
token: ""
