# The fields that the operator's definition has for receivers. SECRET stands for the selector of a Secret's key.
receivers:
  - name: all
    discordConfigs:
      - {sendResolved: true, apiURL: SECRET, title: a, message: "a\x85\u2028\x7f", content: a, username: a, avatarURL: "http://a/"}
    emailConfigs:
      - to: a@example.org
        from: b@example.org
        hello: a
        smarthost: a:25
        authUsername: a
        authPassword: SECRET
        authSecret: SECRET
        authIdentity: a
        headers: [{key: Reply-To, value: b@example.org}]
        html: ""
        text: a
        requireTLS: true
        forceImplicitTLS: false
        threading: {threadByDate: Daily}
        tlsConfig: {ca: {configMap: SECRET}, cert: {secret: SECRET}, keySecret: SECRET, serverName: a, minVersion: TLS12}
    mattermostConfigs:
      - webhookURL: SECRET
        channel: a
        username: a
        text: a
        iconURL: http://a/
        iconEmoji: a
        props: {card: a}
        priority: {priority: urgent, requestedAck: true, persistentNotifications: true}
        attachments:
          - {fallback: a, color: a, pretext: a, text: a, authorName: a, authorLink: a, authorIcon: a, title: a, titleLink: a,
             thumbURL: a, footer: a, footerIcon: a, imageURL: a, fields: [{title: a, value: a, short: true}]}
    msteamsv2Configs:
      - {webhookURL: SECRET, title: a, text: a}
    opsgenieConfigs:
      - {apiKey: SECRET, apiURL: "http://a/", message: a, description: a, source: a, tags: a, note: a, priority: a, entity: a,
         actions: a, updateAlerts: true, details: [{key: a, value: b}], responders: [{id: a, name: a, username: a, type: team}]}
    pagerdutyConfigs:
      - {routingKey: SECRET, url: "http://a/", client: a, clientURL: a, description: a, severity: a, class: a, group: a,
         component: a, source: a, timeout: 5s, details: [{key: a, value: b}],
         pagerDutyImageConfigs: [{src: a, href: a, alt: a}], pagerDutyLinkConfigs: [{href: a, alt: a}]}
      - {serviceKey: SECRET}
    pushoverConfigs:
      - {userKey: SECRET, token: SECRET, title: a, message: a, url: a, urlTitle: a, ttl: 1h, device: a, sound: a, priority: "1",
         retry: 1m, expire: 1h, html: true, monospace: false}
    rocketchatConfigs:
      - {apiURL: "http://a/", channel: a, token: SECRET, tokenID: SECRET, color: a, emoji: a, iconURL: a, text: a, title: a,
         titleLink: a, shortFields: true, imageURL: a, thumbURL: a, linkNames: true,
         fields: [{title: a, value: a, short: true}], actions: [{text: a, url: a, msg: a}]}
    slackConfigs:
      - {apiURL: SECRET, channel: a, username: a, color: a, title: a, titleLink: a, pretext: a, text: a, shortFields: true,
         footer: a, fallback: a, callbackId: a, iconEmoji: a, iconURL: a, imageURL: a, thumbURL: a, linkNames: true,
         mrkdwnIn: [text], messageText: a, updateMessage: false, timeout: 5s, fields: [{title: a, value: a, short: true}],
         actions: [{type: a, text: a, style: a, name: a, value: a, confirm: {text: a, title: a, okText: a, dismissText: a}}]}
    snsConfigs:
      - {apiURL: "http://a/", topicARN: a, subject: a, message: a, attributes: {key: a, teamName: b}, useAWSHTTPClient: true,
         sigv4: {region: a, accessKey: SECRET, secretKey: SECRET, roleArn: a, externalId: a, useFIPSSTSEndpoint: false}}
    telegramConfigs:
      - {apiURL: "http://a/", botToken: SECRET, chatID: -100, messageThreadID: 1, message: a, disableNotifications: true,
         parseMode: HTML, httpConfig: {basicAuth: {username: SECRET, password: SECRET}}}
    victoropsConfigs:
      - {apiKey: SECRET, apiUrl: "http://a/", routingKey: a, messageType: a, entityDisplayName: a, stateMessage: a,
         monitoringTool: a, customFields: [{key: a, value: b}], httpConfig: {bearerTokenSecret: SECRET}}
    webexConfigs:
      - {apiURL: "http://a/", roomID: a, message: a, httpConfig: {authorization: {type: Bearer, credentials: SECRET}}}
    webhookConfigs:
      - urlSecret: SECRET
        url: http://a/
        maxAlerts: 1
        timeout: 5s
        payload: a
        httpConfig:
          followRedirects: false
          enableHttp2: false
          oauth2: {clientId: {secret: SECRET}, clientSecret: SECRET, tokenUrl: "http://a/", scopes: [a], endpointParams: {a: b}}
    wechatConfigs:
      - {apiSecret: SECRET, apiURL: "http://a/", corpID: a, agentID: a, toUser: a, toParty: a, toTag: a, message: a, messageType: text}
