/**
 * Tests that tools never show a secret, regardless of the schema and of the application version that wrote the value.
 */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Redacted, Schema } from "effect"
import { Admin, DgenQueue, DgenServer, Jobs, Tenant } from "effect-dgen"
import * as util from "node:util"
import { fastRestart, makeTests, otherTenantLayer, until } from "../../server/support.ts"
import { SECRET } from "../../support/secretSchemas.ts"
import { storeSuite } from "../../support/storeSuite.ts"

const Password = Schema.Redacted(Schema.String)
const password = Redacted.make(SECRET)

const User: Schema.Codec<any, any> = Schema.Struct({
  boss: Schema.NullOr(Schema.suspend(() => User)),
  name: Schema.String,
  password: Password
})
const user = { boss: { boss: null, name: "Grace", password }, name: "Ada", password }

const tuid = ["ada"]

/** Creates one application version of the definition `Account`. All of its handlers crash. */
const version = (state: Schema.Codec<any, any>, payloads: Record<string, Schema.Codec<any, any>>, initial: unknown) => {
  const each = <A>(make: (payload: Schema.Codec<any, any>) => A) =>
    Object.fromEntries(Object.entries(payloads).map(([tag, payload]) => [tag, make(payload)]))
  const Account = (DgenServer.Service as any)()("Account", {
    state,
    messages: each((payload) => DgenServer.cast({ payload }))
  })
  const behaviour = Account.behaviour({
    init: Effect.succeed(initial),
    handlers: each(() => () => Effect.die("crash"))
  })
  return {
    start: (options: DgenServer.Options = { consume: false }): Effect.Effect<any, never, Tenant.Tenant> =>
      Account.start(behaviour, { ...fastRestart, tuid, ...options }),
    client: Account.client({ tuid }) as Effect.Effect<any, never, Tenant.Tenant>,
    queue: Account.queue({ tuid }) as DgenQueue.DgenQueue
  }
}

const printed = <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  Effect.map(effect, (value) => util.inspect(value, { depth: 20 }))

const options = { values: true }
const views = {
  state: printed(Tenant.transact(Admin.servers.get("Account", tuid, options))),
  queue: printed(Tenant.transact(Admin.servers.queue("Account", tuid, options))),
  deadLetters: printed(Tenant.transact(Admin.deadLetters.list("Account", tuid, options))),
  timers: printed(Tenant.transact(Admin.servers.timers("Account", tuid, options))),
  jobs: printed(Tenant.transact(Admin.jobs.list("signups", options)))
}

const assertRedacted = (text: string, visible: string) => {
  assert.notInclude(text, SECRET)
  assert.include(text, visible)
}

/** Runs a worker until it has written the manifest of its job type. */
const writeJobManifest = (data: Schema.Codec<any, any>) =>
  Effect.scoped(Effect.andThen(
    Layer.build(Jobs.make("signups", { data }).layerWorker(() => Effect.void)),
    until(Tenant.transact(Admin.jobs.types()), ({ items }) => items[0]?.hasManifest === true)
  ))

const Named = Schema.Struct({ name: Schema.String })
const WithPassword = Schema.Struct({ name: Schema.String, password: Password })

storeSuite((store, backend) => {
  const test = makeTests(backend, "redaction")

  describe(`${store}: redaction`, () => {
    test(
      "secrets of a recursive schema are hidden in states, queues, timers, dead letters and jobs",
      Effect.gen(function*() {
        const account = version(User, { Set: User }, user)
        const server = yield* account.start()
        yield* server.cast("Set", user) as Effect.Effect<void>
        yield* server.castLater("Set", user, { delay: "1 hour" }) as Effect.Effect<void>
        for (const view of [views.state, views.queue, views.timers]) assertRedacted(yield* view, "Grace")
        yield* account.start({ deadLetterThreshold: 1 })
        assertRedacted(yield* until(views.deadLetters, (text) => text.includes("crash")), "Grace")
        assertRedacted(
          yield* printed(Effect.map(Tenant.transact(DgenQueue.peekDeadLetters(account.queue)), (page) => page.items)),
          "Grace"
        )

        const Signups = Jobs.make("signups", { data: User })
        yield* writeJobManifest(User)
        yield* Tenant.transact(Signups.add("ada", user))
        assertRedacted(yield* views.jobs, "Grace")
      })
    )

    test(
      "a message tag or field that is missing from the manifest is hidden",
      Effect.gen(function*() {
        const older = version(Named, { Set: Named }, { name: "Ada" })
        yield* older.start()
        const newer = version(Named, { Set: WithPassword, Login: WithPassword }, { name: "Ada" })
        const client = yield* Effect.provideContext(newer.client, yield* otherTenantLayer)
        yield* client.cast("Set", { name: "Grace", password }) as Effect.Effect<void>
        yield* client.cast("Login", { name: "Grace", password }) as Effect.Effect<void>
        assertRedacted(yield* views.queue, "Grace")

        yield* older.start({ deadLetterThreshold: 1, undecodableGrace: 0 })
        const peek = Effect.map(Tenant.transact(DgenQueue.peekDeadLetters(older.queue)), (page) => page.items)
        assertRedacted(yield* printed(until(peek, (letters) => letters.length === 2)), "Grace")
        assertRedacted(yield* views.deadLetters, "Grace")

        yield* writeJobManifest(Named)
        const add = Jobs.make("signups", { data: WithPassword }).add("ada", { name: "Grace", password })
        yield* Effect.provideContext(Tenant.transact(add), yield* otherTenantLayer)
        assertRedacted(yield* views.jobs, "Grace")
      })
    )

    test(
      "a field that only the sender's application version redacts is hidden",
      Effect.gen(function*() {
        const Plain = Schema.Struct({ name: Schema.String, password: Schema.String })
        const value = { name: "Grace", password }
        const sends: Record<string, (client: any) => Effect.Effect<unknown>> = {
          Cast: (client) => client.cast("Cast", value),
          Later: (client) => client.castLater("Later", value, { delay: "1 hour" })
        }
        yield* version(Named, { Cast: Plain, Later: Plain }, { name: "Ada" }).start()
        for (const [tag, send] of Object.entries(sends)) {
          const newer = version(Named, { [tag]: WithPassword }, { name: "Ada" })
          yield* send(yield* Effect.provideContext(newer.client, yield* otherTenantLayer))
        }
        for (const view of [views.queue, views.timers]) assertRedacted(yield* view, "Grace")

        yield* writeJobManifest(Plain)
        const add = Jobs.make("signups", { data: WithPassword }).add("ada", value)
        yield* Effect.provideContext(Tenant.transact(add), yield* otherTenantLayer)
        assertRedacted(yield* views.jobs, "Grace")
      })
    )

    test(
      "a secret that is sent before any host or worker has run stays hidden",
      Effect.gen(function*() {
        const Plain = Schema.Struct({ name: Schema.String, password: Schema.String })
        const value = { name: "Grace", password }
        const send = (tag: string) =>
          Effect.flatMap(
            version(Named, { [tag]: WithPassword }, { name: "Ada" }).client,
            (client) => client.cast(tag, value) as Effect.Effect<void>
          )
        yield* Effect.provideContext(send("First"), yield* otherTenantLayer)
        yield* Effect.provideContext(send("Second"), yield* otherTenantLayer)
        assertRedacted(yield* views.queue, "Grace")
        yield* version(Named, { First: Plain, Second: Plain }, { name: "Ada" }).start()
        assertRedacted(yield* views.queue, "Grace")

        yield* Tenant.transact(Jobs.make("signups", { data: WithPassword }).add("ada", value))
        assertRedacted(yield* views.jobs, "Grace")
        yield* writeJobManifest(Plain)
        assertRedacted(yield* views.jobs, "Grace")
      })
    )

    describe.each(["update", "finish"] as const)("%s", (operation) => {
      test(
        "a field that only a lease owner's application version redacts is hidden",
        Effect.gen(function*() {
          const Plain = Schema.Struct({ name: Schema.String, password: Schema.optionalKey(Schema.String) })
          yield* writeJobManifest(Plain)
          yield* Tenant.transact(Jobs.make("signups", { data: Plain }).add("ada", { name: "Ada" }))
          const Newer = Jobs.make("signups", {
            data: Schema.Struct({ name: Schema.String, password: Schema.optionalKey(Password) })
          })
          const job = yield* Effect.flatMap(Newer.accept(), Effect.fromOption)
          yield* Tenant.transact(Effect.asVoid(Newer[operation](job, { name: "Grace", password })))
          assertRedacted(yield* views.jobs, "Grace")
        })
      )
    })

    test(
      "a field that a later state version redacts is hidden in a state that is not migrated yet",
      Effect.gen(function*() {
        const Plain = Schema.Struct({ name: Schema.String, password: Schema.String })
        yield* version(Plain, { Set: Named }, { name: "Ada", password: SECRET }).start()
        const migrated = DgenServer.versions(Plain)
          .to(WithPassword, ({ name, password }) => ({ name, password: Redacted.make(password) }))
        yield* Effect.provideContext(
          version(migrated as never, { Set: Named }, { name: "", password }).start({ tuid: ["bob"] } as never),
          yield* otherTenantLayer
        )
        assertRedacted(yield* views.state, "Ada")
      })
    )

    test(
      "the dead letter for an invalid state omits the message of a schema check that can read a secret",
      Effect.gen(function*() {
        const quoting = Schema.makeFilter((value: any) =>
          !JSON.stringify(value).includes("Grace") || `rejected ${Redacted.value([value].flat()[0].password)}`
        )
        const throwing = Schema.makeFilter(({ name, password }: any) => {
          if (name === "Grace") throw new Error(Redacted.value(password))
          return true
        })
        const Item = Schema.Struct({ id: Schema.String, ...WithPassword.fields })
        class Checked extends Schema.Class<Checked>("Checked")(WithPassword.check(quoting)) {}
        const states: ReadonlyArray<readonly [Schema.Codec<any, any>, (name: string) => unknown]> = [
          [WithPassword.check(quoting), (name) => ({ name, password })],
          [WithPassword.check(throwing), (name) => ({ name, password })],
          [Schema.Array(Item).check(quoting), (name) => [{ id: "1", name, password }]],
          [Checked, (name) => new Checked({ name, password }, { disableChecks: true })]
        ]
        for (const [index, [state, makeState]] of states.entries()) {
          const name = `Checked${index}`
          const Account = (DgenServer.Service as any)()(name, { state, messages: { Rename: DgenServer.cast() } })
          const behaviour = Account.behaviour({
            init: Effect.succeed(makeState("Ada")),
            handlers: { Rename: () => DgenServer.noReply(makeState("Grace")) }
          })
          const server = yield* Account.start(behaviour, {
            ...fastRestart,
            tuid,
            deadLetterThreshold: 1
          }) as Effect.Effect<
            any
          >
          yield* server.cast("Rename") as Effect.Effect<void>
          const read = Tenant.transact(Admin.deadLetters.list(name, tuid))
          const { items } = yield* until(read, ({ items }) => items.length === 1)
          assertRedacted(items[0]!.cause, "redacted")
        }
      })
    )

    test(
      "a secret stays hidden after an older application version rewrites the manifest",
      Effect.gen(function*() {
        const value = { name: "Ada", password }
        const server = yield* version(WithPassword, { Set: WithPassword, Login: WithPassword }, value).start()
        for (const tag of ["Set", "Login"]) yield* server.cast(tag, value) as Effect.Effect<void>
        const Plain = Schema.Struct({ name: Schema.String, password: Schema.String })
        yield* Effect.provideContext(
          version(Plain, { Set: Plain }, { name: "", password: "" }).start(),
          yield* otherTenantLayer
        )
        for (const view of [views.state, views.queue]) assertRedacted(yield* view, "Ada")
      })
    )
  })
})
