groups:
  - name: shop
    interval: 2s
    rules:
      - alert: ShopIsDown
        expr: last_over_time(shop_up[1d]) == 0
