need curl
