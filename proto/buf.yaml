version: v2
modules:
  - path: .
    excludes: [mainstem/internal]
lint:
  use: [STANDARD]
  # These files have released calls that share a message, or whose message is named after its content.
  ignore_only:
    RPC_REQUEST_RESPONSE_UNIQUE:
      - mainstem/v1/admin.proto
      - mainstem/v1/backup.proto
      - mainstem/v1/consumer.proto
      - mainstem/v1/decoded.proto
      - mainstem/v1/shared_users.proto
    RPC_REQUEST_STANDARD_NAME:
      - mainstem/v1/admin.proto
      - mainstem/v1/key_value.proto
      - mainstem/v1/shared_users.proto
    RPC_RESPONSE_STANDARD_NAME:
      - mainstem/v1/admin.proto
      - mainstem/v1/backup.proto
      - mainstem/v1/cluster.proto
      - mainstem/v1/decoded.proto
      - mainstem/v1/key_value.proto
      - mainstem/v1/shared_users.proto
