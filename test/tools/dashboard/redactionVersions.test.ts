/** Tests that a field which a later version redacts is hidden in the values that earlier versions wrote. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Redacted, Schema } from "effect"
import { Admin, DgenServer, Jobs, SqliteBackend, Tenant } from "effect-dgen"
import * as path from "node:path"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { startConsumer } from "../../server/startConsumer.ts"
import { otherTenantLayer } from "../../server/support.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { run } from "../cli/run.ts"
import { serveAndSignIn, test, tuidParam, until } from "./support.ts"

type Codec = Schema.Codec<any, any>

const Secret = Schema.Redacted(Schema.String)
const name = Schema.String
const Plain = Schema.Struct({ name, token: Schema.String })
const Hidden = Schema.Struct({ name, token: Secret })
const value = { name: "Grace", token: "hunter2" }
const tuid = ["ada"]

const assertHidden = (shown: unknown) => {
  assert.notInclude(JSON.stringify(shown), value.token)
  assert.include(JSON.stringify(shown), value.name)
}

const define = (stored: unknown, payload: Codec = Plain) =>
  (DgenServer.Service as any)()("Account", {
    hosted: true,
    state: stored,
    events: stored,
    messages: { Set: DgenServer.cast({ payload }) }
  })

/** Runs a host in another tenant layer for long enough to write its manifest. */
const deploy = (Account: any) =>
  Effect.scoped(Effect.flatMap(otherTenantLayer, (process) => {
    const behaviour = Account.behaviour({
      init: () => Effect.die("unused"),
      handlers: { Set: () => Effect.die("unused") }
    })
    return Effect.provideContext(Layer.build(Account.layerHost(behaviour) as Layer.Layer<never>), process)
  }))

const toVersions = (first: Codec, later: ReadonlyArray<Codec>) =>
  later.reduce((versions, schema) => versions.to(schema, (old: unknown) => old), DgenServer.versions(first) as any)

/** Stores a state and an event with version 1. */
const write = Effect.fnUntraced(function*(first: Codec = Plain, stored: unknown = value) {
  const Old = define(first)
  const behaviour = Old.behaviour({ init: () => Effect.succeed(stored), handlers: { Set: () => Effect.die("unused") } })
  yield* Effect.scoped(startConsumer(Old, behaviour, { tuid, consume: false }))
  yield* Tenant.transact(Old.emitTx(stored, { tuid }) as Effect.Effect<void>)
  return Old
})

/** Stores a state and an event with version 1, deploys the later versions, and then rolls back. */
const writeAndUpgrade = Effect.fnUntraced(
  function*(later: ReadonlyArray<Codec>, first: Codec = Plain, stored?: unknown) {
    const Old = yield* write(first, stored)
    yield* deploy(define(toVersions(first, later)))
    yield* deploy(Old)
  }
)

const assertStateAndEventHidden = Effect.gen(function*() {
  assertHidden(yield* Tenant.transact(Admin.servers.events("Account", tuid, { values: true })))
  assertHidden(yield* Tenant.transact(Admin.servers.get("Account", tuid, { values: true })))
})

const inOtherProcess = (effect: unknown) =>
  Effect.flatMap(otherTenantLayer, (process) => Effect.provideContext(effect as Effect.Effect<void>, process))

const CHANGES: Record<string, Codec> = {
  "redacts it": Hidden,
  "redacts it inside an Option": Schema.Struct({ name, token: Schema.Option(Secret) }),
  "redacts it inside an array": Schema.Struct({ name, token: Schema.Array(Secret) }),
  "redacts it and adds a tag": Schema.TaggedStruct("User", { name, token: Secret }),
  "redacts it inside an Option and adds a tag": Schema.TaggedStruct("User", { name, token: Schema.Option(Secret) })
}

const MIGRATIONS: Record<string, ReadonlyArray<Codec>> = {
  ...Object.fromEntries(Object.entries(CHANGES).map(([change, schema]) => [change, [schema]])),
  "renames and redacts it": [Schema.Struct({ name, key: Secret })],
  "moves it into a redacted record": [Schema.Struct({ name, keys: Schema.Record(Schema.String, Secret) })],
  "redacts it and the next one drops it": [Hidden, Schema.Struct({ name })],
  "renames it and the next one redacts it": [Schema.Struct({ name, key: name }), Schema.Struct({ name, key: Secret })]
}

const hiddenValue = { ...value, token: Redacted.make(value.token) }
const token = Schema.String
const Keys = Schema.Array(Secret)
const Password = Schema.TaggedStruct("Password", { password: Secret })

/** Version 1, a value of it, and version 2. */
const MOVES: Record<string, readonly [Codec, unknown, Codec]> = {
  "moves it out of its struct into a secret": [
    Schema.Struct({ user: Plain }),
    { user: value },
    Schema.Struct({ user: Schema.Struct({ name }), key: Secret })
  ],
  "moves it into a list of secrets that already exists": [
    Schema.Struct({ name, token, keys: Keys }),
    { ...value, keys: [] },
    Schema.Struct({ name, keys: Keys })
  ],
  "moves it into a secret and gives its name to another type": [
    Plain,
    value,
    Schema.Struct({ name, token: Schema.Boolean, key: Secret })
  ],
  "replaces its union member with one that has a secret": [
    Schema.Struct({ name, login: Schema.Union([Schema.TaggedStruct("Token", { token }), Password]) }),
    { name: value.name, login: { _tag: "Token", token: value.token } },
    Schema.Struct({ name, login: Password })
  ]
}

const DEPLOYS: Record<string, ReadonlyArray<Codec>> = {
  "wraps it in an Option": [token, Secret].map((token) => Schema.Struct({ name, token: Schema.Option(token) })),
  "adds a tag": [token, Secret].map((token) => Schema.TaggedStruct("User", { name, token }))
}

describe("redaction across versions", () => {
  for (const [change, later] of Object.entries(MIGRATIONS)) {
    test(
      `a field of an old state or event is hidden if a later version ${change}`,
      Effect.gen(function*() {
        yield* writeAndUpgrade(later)
        yield* assertStateAndEventHidden
      })
    )
  }

  for (const [change, [first, stored, later]] of Object.entries(MOVES)) {
    test(
      `a field of an old state or event is hidden if a migration ${change}`,
      Effect.andThen(writeAndUpgrade([later], first, stored), assertStateAndEventHidden)
    )
  }

  test(
    "a dropped field is shown if no later version has a secret",
    Effect.gen(function*() {
      yield* writeAndUpgrade([Schema.Struct({ name })])
      assert.include(JSON.stringify(yield* Tenant.transact(Admin.servers.events("Account", tuid))), value.token)
    })
  )

  test(
    "a later version that only sends a message hides the field in old states and events",
    Effect.gen(function*() {
      yield* write()
      const New = define(toVersions(Plain, [Hidden]), Hidden)
      yield* inOtherProcess(Tenant.transact(New.castTx("Set", hiddenValue, { tuid })))
      yield* assertStateAndEventHidden
    })
  )

  test(
    "a later version that only emits an event hides a field that a version between them redacts",
    Effect.gen(function*() {
      yield* write()
      const New = define(toVersions(Plain, [Hidden, Schema.Struct({ name })]))
      yield* inOtherProcess(Tenant.transact(New.emitTx({ name: value.name }, { tuid })))
      yield* assertStateAndEventHidden
    })
  )

  for (const [change, schemas] of Object.entries(DEPLOYS)) {
    test(
      `a field of an old timer is hidden if one deploy ${change} and the next one redacts it`,
      Effect.gen(function*() {
        const Old = yield* write()
        const client = yield* Old.client({ tuid }) as Effect.Effect<any>
        yield* client.castLater("Set", value, { delay: "1 hour" }) as Effect.Effect<void>
        for (const schema of schemas) yield* deploy(define(Plain, schema))
        assertHidden(yield* Tenant.transact(Admin.servers.timers("Account", tuid, { values: true })))
      })
    )
  }

  for (const [change, schema] of Object.entries(CHANGES)) {
    test(
      `a field of an old timer or job is hidden after a rollback from a deploy that ${change}`,
      Effect.gen(function*() {
        const Old = define(Plain)
        yield* writeAndUpgrade([])
        const client = yield* Old.client({ tuid }) as Effect.Effect<any>
        yield* client.castLater("Set", value, { delay: "1 hour" }) as Effect.Effect<void>
        yield* deploy(define(Plain, schema))
        yield* deploy(Old)
        assertHidden(yield* Tenant.transact(Admin.servers.timers("Account", tuid, { values: true })))

        const Signups = Jobs.make("signups", { data: Plain })
        yield* Tenant.transact(Signups.add("ada", value, { delay: "1 hour" }))
        yield* Layer.build(Signups.layerWorker(() => Effect.void))
        yield* until(Tenant.transact(Admin.jobs.types()), ({ items }) => items[0]?.hasManifest === true)
        const process = yield* otherTenantLayer
        const later = Jobs.make("signups", { data: Schema.NullOr(schema) }).add("bob", null, { delay: "1 hour" })
        yield* Effect.provideContext(Tenant.transact(later), process)
        assertHidden(yield* Tenant.transact(Admin.jobs.list("signups", { values: true })))
      })
    )
  }

  test(
    "a rollback does not show a field again if both deploys have a secret in values of different types",
    Effect.gen(function*() {
      const user = Schema.Struct({ token, pin: Schema.optionalKey(Secret) })
      const Old = define(Plain, Schema.Struct({ name, user }))
      yield* write()
      const client = yield* Old.client({ tuid }) as Effect.Effect<any>
      yield* client.castLater(
        "Set",
        { name: value.name, user: { token: value.token } },
        { delay: "1 hour" }
      ) as Effect.Effect<void>
      yield* deploy(define(Plain, Schema.Struct({ name, user: Keys })))
      yield* deploy(Old)
      assertHidden(yield* Tenant.transact(Admin.servers.timers("Account", tuid, { values: true })))
    })
  )

  const filename = path.join(temporaryFolder(), "app.db")
  test(
    "the CLI and the dashboard hide a field of an old event that a later version redacts",
    Effect.gen(function*() {
      yield* writeAndUpgrade([Hidden])
      const tenant = (yield* CurrentTenant).path.join("/")
      const line = `servers events Account ada --tenant ${tenant} --values`
      for (const flags of [[], ["--json"]]) {
        assertHidden(yield* run([...line.split(" "), "--store", `sqlite:${filename}`, ...flags], { write: () => {} }))
      }
      const { query } = yield* serveAndSignIn({ values: true })
      const { json } = yield* query(`server?definition=Account&tuid=${tuidParam(...tuid)}`)
      assertHidden((json as { readonly events: unknown }).events)
    }),
    SqliteBackend.layer({ filename })
  )
})
