/** Managed services refuse connections in words of their own, which are taken from their source, manuals and bug reports. */
import { assert, describe, it } from "@effect/vitest"
import {
  endedAfter,
  isTooManyConnections,
  isWrongPassword,
  toBackendError
} from "../../../src/internal/backend/postgres/common/errors.ts"

/** `refusal` is a SQLSTATE, a space and a message. */
const toCause = (refusal: string) =>
  Object.assign(new Error(refusal.slice(6)), { code: refusal.slice(0, 5), severity: "FATAL" })

/** Neon has sent the same refusals with a specific SQLSTATE and with that of an internal error. */
const neon = (message: string, code = "28000") => [`${code} ${message}`, `XX000 ${message}`]

const CLIENT = `host "10.0.0.1", user "app", database "shop"`

const WRONG_PASSWORD = [
  `28000 PAM authentication failed for user "app"`,
  "28P01 The password that was provided for the role app is wrong.",
  ...neon("password authentication failed for user 'app'", "28P01")
]

const TOO_MANY = [
  `53300 too many connections for role "app"`,
  "08P01 no more connections allowed (max_client_conn)",
  "XX000 Max client connections reached",
  "XX000 (EMAXCONN) max client connections reached, limit: 200",
  "XX000 (EMAXCONNSESSION) max clients reached in session mode - max clients are limited to pool_size: 15",
  "XX000 Too many connections to this endpoint. Please try again later."
]

const KINDS: ReadonlyArray<readonly [reason: string, advice: string, refusals: ReadonlyArray<string>]> = [
  ["InvalidArgument", "Add sslmode=verify-full", [
    `28000 no pg_hba.conf entry for ${CLIENT}, no encryption`,
    `28000 no pg_hba.conf entry for ${CLIENT}, SSL off`,
    `28000 pg_hba.conf rejects connection for ${CLIENT}, no encryption`,
    "28000 This RDS Proxy requires TLS connections.",
    "28000 IAM authentication is allowed only with SSL connections.",
    "08P01 SSL required",
    "XX000 SSL connection is required",
    "XX000 (ESSLREQUIRED) SSL connection is required for user: app",
    ...neon("connection is insecure (try using `sslmode=require`)")
  ]],
  ["InvalidArgument", "check the user name and password", [
    ...WRONG_PASSWORD,
    "XX000 (EAUTHQUERY) user not found in the database"
  ]],
  ["InvalidArgument", "access rules", [
    `28000 no pg_hba.conf entry for ${CLIENT}, SSL encryption`,
    "XX000 (EADDRNOTALLOWED) address not in tenant allow_list: {10, 0, 0, 1}",
    ...neon("This IP address 10.0.0.1 is not allowed to connect to this endpoint.")
  ]],
  ["InvalidArgument", "ROLE.PROJECT_REF", [
    "XX000 Tenant or user not found",
    "XX000 (ENOTFOUND) tenant/user app.abc not found",
    "XX000 (ENOIDENTIFIER) no tenant identifier provided (external_id or sni_hostname required)",
    `XX000 Authentication error, reason: "Invalid format for user or db_name"`
  ]],
  ["InvalidArgument", "copy the host name", [
    ...neon("Endpoint ID is not specified."),
    ...neon("The requested endpoint could not be found"),
    ...neon("The endpoint has been disabled. Enable it using the API and retry."),
    "XX000 Console request failed: endpoint is disabled"
  ]],
  ["InvalidArgument", "secret", ["28000 This RDS proxy has no credentials for the role app."]],
  ["InvalidArgument", "PGOPTIONS", [
    ...neon("unsupported startup parameter in options: search_path.", "08P01"),
    "0A000 Feature not supported: RDS Proxy currently doesn't support command-line options."
  ]],
  ["Unavailable", "Lower maxConnections", TOO_MANY],
  ["Unavailable", "plan", neon("Your account or project has exceeded the compute time quota.")],
  ["Unavailable", "outdated password", [
    "XX000 (ECIRCUITBREAKER) too many authentication failures, new connections are temporarily blocked"
  ]],
  ["Unavailable", "connectTimeout", [
    "57P03 the database system is starting up",
    "08000 Timed-out waiting to acquire database connection",
    "XX000 Control plane request failed",
    "XX000 Failed to acquire permit to connect to the database.",
    "XX000 (EAUTHQUERY) authentication query failed: connection to database not available",
    ...neon("Couldn't connect to compute node")
  ]]
]

describe("the refusals of RDS, Heroku, Neon and Supabase", () => {
  it.each(KINDS)("the reason is %s, and the advice names '%s'", (tag, advice, refusals) => {
    for (const refusal of refusals) {
      const cause = toCause(refusal)
      const { reason } = toBackendError(cause, "connect")
      const hint = reason.message.replace(cause.message, "")
      assert.strictEqual(reason._tag, tag, refusal)
      assert.include(hint, advice, refusal)
      assert.notInclude(hint, "pg_hba.conf", refusal)
      assert.strictEqual(toBackendError(endedAfter(cause), "commit").reason._tag, "CommitUnknown", refusal)
    }
  })

  it("only a wrong password renews the password, and only a connection limit shrinks the pool", () => {
    const all = KINDS.flatMap(([, , refusals]) => refusals)
    assert.deepStrictEqual(all.filter((refusal) => isWrongPassword(toCause(refusal))), WRONG_PASSWORD)
    assert.deepStrictEqual(all.filter((refusal) => isTooManyConnections(toCause(refusal))), TOO_MANY)
  })

  it("an unreachable IPv6 address is named as such", () => {
    const describeFailure = (address: string) =>
      toBackendError(Object.assign(new Error(`connect ENETUNREACH ${address}`), { code: "ENETUNREACH" }), "connect")
        .message
    assert.match(describeFailure("2001:db8::1:5432 - Local (:::0)"), /Unavailable.*IPv4/)
    assert.notInclude(describeFailure("10.0.0.1:5432 - Local (0.0.0.0:0)"), "IPv4")
  })
})

it("a refusal of PostgreSQL itself is recognized in another language", () => {
  const german = (refusal: string, routine: string) => Object.assign(toCause(refusal), { routine })
  assert.isTrue(isWrongPassword(german("28000 PAM-Authentifizierung für Benutzer »app« fehlgeschlagen", "auth_failed")))
  const refused = toBackendError(german("42501 keine Berechtigung für Datenbank »shop«", "CheckMyDatabase"), "connect")
  assert.include(refused.message, "the role needs CONNECT")
})
