/** Tests that whatever stores a secret also records it in the manifest, and that tools show nothing without a manifest. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Redacted, Schema } from "effect"
import { Admin, DgenServer, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { manifestKey } from "../../../src/internal/server/storage/manifest/manifest.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { inTenant, makeTests, otherTenantLayer, overwrite, type TestServices } from "../../server/support.ts"
import { controlledProcess, overtake } from "../../support/commits.ts"
import { idle } from "../../support/idle.ts"
import { SECRET } from "../../support/secretSchemas.ts"
import { mountDashboard } from "../dashboard/support.ts"

const { transact } = Tenant
const test = makeTests(MemoryBackend.layer, "manifests")

const Secret = Schema.RedactedFromValue(Schema.String)
const Plain = Schema.Struct({ name: Schema.String, pin: Schema.String })
const Hidden = Schema.Struct({ name: Schema.String, pin: Secret })
const plain = { name: "Grace", pin: SECRET }
const hidden = { name: "Grace", pin: Redacted.make(SECRET) }
const tuid = ["ada"]

/** One application version, in which everything that is stored has the schema `payload`. */
const version = (payload: Schema.Codec<any, any>, state = payload) => {
  class Account extends DgenServer.Service<Account>()("Account", {
    hosted: true,
    history: 10,
    state,
    events: payload,
    messages: {
      Tell: DgenServer.cast({ payload }),
      Ask: DgenServer.call({ payload }),
      Set: DgenServer.call({ payload, transactional: true })
    },
    actions: { Mail: DgenServer.durable({ payload }) }
  }) {}
  const behaviour = Account.behaviour({
    init: Effect.orDie(Schema.decodeEffect(payload)({ name: "", pin: "" })),
    handlers: {
      Tell: (value) => DgenServer.noReply(value),
      Ask: (value) => DgenServer.reply(undefined, value),
      Set: (value) => DgenServer.reply(undefined, value, [Account.action("Mail", value)])
    }
  })
  const host = Layer.provide(Account.layerHost(behaviour), Account.layerActions({ Mail: () => Effect.void }))
  /** Runs a host in another process until it has written its manifests. */
  const deploy = Effect.scoped(
    Effect.flatMap(otherTenantLayer, (other) => inTenant(other)(Effect.provide(idle, Layer.fresh(host))))
  )
  return { Account, behaviour, deploy, client: Account.client({ tuid }) }
}

const [old, next] = [version(Plain), version(Hidden)]

const VIEWS = ["get", "state", "queue", "timers", "events", "history", "durableActions"] as const

const show = (view: typeof VIEWS[number], values = false) =>
  transact(Effect.gen(function*() {
    return JSON.stringify(yield* Admin.servers[view]("Account", tuid, { values }))
  }))

const assertHidden = Effect.gen(function*() {
  const shown = (yield* Effect.forEach(VIEWS, (view) => show(view))).join()
  assert.notInclude(shown, SECRET)
  assert.include(shown, "Grace")
})

/** No host runs, so a call that is queued times out. */
const ask = ({ client }: typeof next, options = {}) =>
  Effect.flatMap(client, ({ call }) => Effect.catchTag(call("Ask", hidden, options), "CallTimeout", () => Effect.void))

const askAsGuest = (guest: typeof next) => Effect.provide(ask(guest), guest.Account.layerInline(guest.behaviour))

const migrated = DgenServer.versions(Plain).to(Hidden, ({ name, pin }) => ({ name, pin: Redacted.make(pin) }))
const castTx = next.Account.castTx("Tell", hidden, { tuid })

const WRITES: Record<string, Effect.Effect<unknown, unknown, TestServices>> = {
  "a call": ask(next),
  "a call with an idempotency key": ask(next, { idempotencyKey: "a" }),
  "a guest's call": Effect.provide(
    Effect.flatMap(next.client, ({ call }) => call("Ask", hidden)),
    next.Account.layerInline(next.behaviour)
  ),
  "a call that a guest must leave to the hosts": askAsGuest(version(Hidden, migrated as never)),
  "a guest's call that is queued after a conflict": Effect.gen(function*() {
    const guest = yield* controlledProcess
    const conflict = yield* guest.fail("Conflict", SECRET)
    yield* Effect.andThen(guest.run(askAsGuest(next)), conflict.reached)
  }),
  "callTx": transact(next.behaviour.callTx("Set", hidden, { tuid })),
  "emit": Effect.flatMap(next.client, ({ emit }) => emit(hidden)),
  "emitTx": transact(next.Account.emitTx(hidden, { tuid })),
  "a cast after one that was rolled back": Effect.andThen(
    Effect.flip(transact(Effect.andThen(castTx, Effect.fail("rolled back")))),
    transact(castTx)
  )
}

describe("the secrets in a manifest", () => {
  for (const [kind, write] of Object.entries(WRITES)) {
    test(
      `tools hide a field that only the version of ${kind} redacts`,
      Effect.andThen(Effect.all([old.deploy, write]), assertHidden)
    )
  }

  test(
    "the caller of callTx does not learn the contents of a state that cannot be read",
    Effect.gen(function*() {
      yield* transact(old.behaviour.callTx("Set", plain, { tuid }))
      const { behaviour } = version(Plain, Plain.check(Schema.makeFilter(({ pin }) => `${pin} is no pin`)))
      const call = inTenant(yield* otherTenantLayer)(transact(behaviour.callTx("Set", plain, { tuid })))
      const shown = String(yield* Effect.exit(call))
      assert.include(shown, "the log has the details")
      assert.notInclude(shown, SECRET)
    })
  )

  const Other = Schema.Struct({ ...Plain.fields, token: Schema.optionalKey(Secret) })

  test(
    "two versions that write a definition's manifest at once keep each other's secrets",
    Effect.gen(function*() {
      const slow = version(Other).Account.castTx("Tell", { name: "", pin: "" }, { tuid: ["bob"] })
      yield* overtake(transact(slow), transact(castTx))
      yield* assertHidden
    })
  )

  test(
    "two versions that write a job type's manifest at once keep each other's secrets",
    Effect.gen(function*() {
      const slow = Jobs.make("signups", { data: Other }).add("bob", { name: "", pin: "" })
      yield* overtake(transact(slow), transact(Jobs.make("signups", { data: Hidden }).add("ada", hidden)))
      const { data } = yield* transact(Admin.jobs.get("signups", "ada"))
      assert.deepInclude(data, { value: { name: "Grace", pin: "<redacted>" } })
    })
  )

  test(
    "a schema that is too large for its manifest hides its values, even if they are requested",
    Effect.gen(function*() {
      const Large = Schema.Struct({ ...Hidden.fields, ["x".repeat(100_000)]: Schema.optionalKey(Schema.String) })
      const { Account, behaviour } = version(Large)
      yield* transact(Effect.all([
        behaviour.callTx("Set", hidden, { tuid }),
        Account.castTx("Tell", hidden, { tuid }),
        Account.emitTx(hidden, { tuid })
      ]))
      for (const view of VIEWS) assert.notInclude(yield* show(view, true), SECRET, view)
    })
  )
})

describe("values without a manifest", () => {
  const storeWithoutManifest = Effect.gen(function*() {
    const client = yield* old.client
    yield* transact(old.behaviour.callTx("Set", plain, { tuid }))
    yield* Effect.all([
      client.cast("Tell", plain),
      client.castLater("Tell", plain, { delay: "1 hour" }),
      client.emit(plain)
    ])
    yield* overwrite([{ op: "clear", key: manifestKey((yield* CurrentTenant).prefix, "Account") }])
  })

  test(
    "Admin shows a value without a manifest only if it is requested",
    Effect.gen(function*() {
      yield* storeWithoutManifest
      for (const view of VIEWS) {
        assert.notInclude(yield* show(view), SECRET, view)
        assert.include(yield* show(view, true), SECRET, view)
      }
    })
  )

  test(
    "only the dashboard's configuration, and no request, shows a value without a manifest",
    Effect.gen(function*() {
      yield* storeWithoutManifest
      const read = Effect.fnUntraced(function*(path: string, options: { readonly values?: boolean }) {
        const fetchApp = yield* mountDashboard({ authorize: () => Effect.succeed(true), ...options })
        const response = yield* fetchApp(`/dgen/api/${path}&definition=Account&tuid=["ada"]`)
        return `${response.status} ${yield* Effect.promise(() => response.text())}`
      })
      for (const path of ["server?values=true", "state?values=true", "servers.queue?limit=1"]) {
        assert.notInclude(yield* read(path, {}), SECRET, path)
        assert.include(yield* read(path, { values: true }), SECRET, path)
      }
      assert.match(yield* read("servers.queue?values=true", {}), /^400 /)
    })
  )
})
