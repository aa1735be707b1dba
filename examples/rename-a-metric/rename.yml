- source_labels: [__name__]
  regex: http_requests_total
  target_label: __name__
  replacement: http_server_requests_total
