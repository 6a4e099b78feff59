# A server and three sites on one machine; see docs/how-to/deploy.md. Beside this file, it expects
#   keys/                        from `agon certificates keys --sites 3 --host server`
#   data/site-K/                 the dataset of site K
#   state/server/, state/site-K/ the run, and each site's checkpoints. Not volumes, which `down --volumes` deletes.
# SERVER_OPTIONS are further flags of `agon serve`, and SITE_OPTIONS of `agon join`. A site has no terminal, so it
# needs --classes or --consent there to send the names in its data.

x-agon: &agon
  image: ${IMAGE:-agon}
  init: true  # as process 1, a site would ignore SIGTERM
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges"]
  restart: on-failure:5
  stop_grace_period: 5m  # the server writes a checkpoint
  healthcheck:  # the image has no HTTP client
    test:
      - CMD
      - bash
      - -c
      - exec 3<>/dev/tcp/127.0.0.1/9464 && printf 'GET /healthz HTTP/1.0\r\n\r\n' >&3 && head -n 1 <&3 | grep ' 200 '
    interval: 30s
    timeout: 10s
    start_period: 10m  # a site first reads its images

services:
  server:
    <<: *agon
    command: >-
      serve --listen 0.0.0.0:7000 --sites 3 --allow site-1,site-2,site-3 --out run --resume --metrics 9464
      --cert /run/secrets/server.crt --key /run/secrets/server.key --ca /run/secrets/ca.crt
      ${SERVER_OPTIONS:?set it in .env, for example to --minutes 10}
    secrets: [ca.crt, server.crt, server.key]
    volumes:
      - {type: bind, source: ./state/server, target: /var/lib/agon}
    networks: [site-1, site-2, site-3]

  site-1:
    <<: *agon
    command: >-
      join server:7000 --data /data --out site --metrics 9464
      --cert /run/secrets/site-1.crt --key /run/secrets/site-1.key --ca /run/secrets/ca.crt
      ${SITE_OPTIONS:?set it in .env, for example to --trust-server}
    secrets: [ca.crt, site-1.crt, site-1.key]
    volumes:
      - {type: bind, source: ./data/site-1, target: /data, read_only: true}
      - {type: bind, source: ./state/site-1, target: /var/lib/agon}
    networks: [site-1]

  site-2:
    <<: *agon
    command: >-
      join server:7000 --data /data --out site --metrics 9464
      --cert /run/secrets/site-2.crt --key /run/secrets/site-2.key --ca /run/secrets/ca.crt
      ${SITE_OPTIONS:?set it in .env, for example to --trust-server}
    secrets: [ca.crt, site-2.crt, site-2.key]
    volumes:
      - {type: bind, source: ./data/site-2, target: /data, read_only: true}
      - {type: bind, source: ./state/site-2, target: /var/lib/agon}
    networks: [site-2]

  site-3:
    <<: *agon
    command: >-
      join server:7000 --data /data --out site --metrics 9464
      --cert /run/secrets/site-3.crt --key /run/secrets/site-3.key --ca /run/secrets/ca.crt
      ${SITE_OPTIONS:?set it in .env, for example to --trust-server}
    secrets: [ca.crt, site-3.crt, site-3.key]
    volumes:
      - {type: bind, source: ./data/site-3, target: /data, read_only: true}
      - {type: bind, source: ./state/site-3, target: /var/lib/agon}
    networks: [site-3]

networks:  # a site reaches the server and nothing else
  site-1: {internal: true}
  site-2: {internal: true}
  site-3: {internal: true}

secrets:
  ca.crt: {file: ./keys/ca.crt}
  server.crt: {file: ./keys/server.crt}
  server.key: {file: ./keys/server.key}
  site-1.crt: {file: ./keys/site-1.crt}
  site-1.key: {file: ./keys/site-1.key}
  site-2.crt: {file: ./keys/site-2.crt}
  site-2.key: {file: ./keys/site-2.key}
  site-3.crt: {file: ./keys/site-3.crt}
  site-3.key: {file: ./keys/site-3.key}
