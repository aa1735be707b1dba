- target_label: __name__
  replacement: http_server_requests_total
