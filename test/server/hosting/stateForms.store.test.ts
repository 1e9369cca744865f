/** A hosted server's state is packed into its header while it is small, and split into rows afterwards. */
import { assert, describe } from "@effect/vitest"
import { Effect, Fiber, Latch, Layer, Schema, Stream } from "effect"
import { Admin, Backend, DgenServer, StateCodec, Tenant, type Tuple } from "effect-dgen"
import { Headers, States } from "../../../src/internal/server/storage/layout/layout.ts"
import { Manifests } from "../../../src/internal/server/storage/manifest/manifest.ts"
import * as Header from "../../../src/internal/server/storage/rows/header.ts"
import { LoadFailures } from "../../../src/internal/server/storage/state/loadFailure.ts"
import type { AnyTable } from "../../../src/internal/store/table/table.ts"
import { inTable } from "../../support/matchers.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import {
  fromStore,
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  overwrite,
  rowsUnder,
  serverKeys,
  until
} from "../support.ts"

const Item = Schema.Struct({ id: Schema.String })
const Older = Schema.Struct({ text: Schema.String, items: Schema.Array(Item) })
const State = Schema.Struct({
  text: Schema.String,
  items: Schema.Array(Schema.Struct({ ...Item.fields, note: Schema.optionalKey(Schema.String) })),
  extra: Schema.optionalKey(Schema.Int)
})
type State = typeof State.Type

const Patch = Schema.Struct({
  ...State.fields,
  text: Schema.optionalKey(Schema.String),
  items: Schema.optionalKey(State.fields.items)
})

const OPTIONS = {
  hosted: true,
  state: State,
  messages: {
    Set: DgenServer.call({ payload: Patch, transactional: true }),
    Refuse: DgenServer.call({ payload: Patch, error: Schema.String, transactional: true }),
    Hold: DgenServer.call({ locks: true }),
    Close: DgenServer.call()
  }
} as const

const tuid = ["a"]
const LARGE = "x".repeat(2_000)
const items = (...ids: Array<string>) => ids.map((id) => ({ id }))
const indexes = { byNumberOfItems: DgenServer.index((state: State) => [[state.items.length]]) }

const init = Effect.succeed({ text: "", items: [] })
const applyPatch = (patch: Partial<State>, state: State) => DgenServer.reply(undefined, { ...state, ...patch })

/** Returns one version of the application. */
const define = (overrides: object = {}) => {
  class Doc extends DgenServer.Service<Doc>()("Doc", { ...OPTIONS, ...overrides } as typeof OPTIONS) {}
  const behaviour: DgenServer.Behaviour<Doc> = Doc.behaviour({
    init,
    handlers: {
      Set: applyPatch,
      Refuse: (patch) => Effect.andThen(Effect.orDie(behaviour.callTx("Set", patch, { tuid })), Effect.fail("refused")),
      Hold: (_, state) => DgenServer.lock(state),
      Close: () => DgenServer.reply(undefined, DgenServer.terminate)
    }
  })
  const [entered, released] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
  const locked = Doc.layerLocked({
    Hold: (_, state) =>
      Effect.as(
        Effect.andThen(entered.open, released.await),
        DgenServer.reply(undefined, { ...state, items: items("held") })
      )
  })
  const host = Layer.build(Layer.fresh(Layer.provide(Doc.layerHost(behaviour, { lockTimeout: "1 minute" }), locked)))
  const setTx = (patch: Partial<State>, at: Tuple.Tuple = tuid) => behaviour.callTx("Set", patch, { tuid: at })
  const set = (patch: Partial<State>, at?: Tuple.Tuple) => Tenant.transact(setTx(patch, at))
  const state = Effect.flatMap(Doc.client({ tuid }), (client) => client.state)
  return { Doc, behaviour, entered, released, host, set, setTx, state }
}

const readStored = Effect.fnUntraced(function*(at: Tuple.Tuple = tuid) {
  const keys = yield* serverKeys(at, "Doc")
  const { key, value } = (yield* rowsUnder(keys.header))[0]!
  const form = (yield* rowsUnder(keys.state)).length === 0 ? "packed" : "split"
  return { form, key, header: Header.tryDecode(value)!, bytes: key.length + value.length }
})

const findings = Effect.map(Stream.runCollect(Admin.tenants.check()), (all) => all.map(({ kind }) => kind))

const assertForm = Effect.fnUntraced(function*(expected: "packed" | "split", at?: Tuple.Tuple) {
  const { bytes, form } = yield* readStored(at)
  assert.strictEqual(form, expected)
  assert.isBelow(bytes, 1_800)
  assert.deepStrictEqual(yield* findings, [])
})

/** Stores the largest packed state, and returns its text. */
const fillHeader = Effect.fnUntraced(function*({ set }: ReturnType<typeof define>, at?: Tuple.Tuple) {
  yield* set({ text: "x".repeat(300), items: items("first") }, at)
  const text = "x".repeat(300 + 1_799 - (yield* readStored(at)).bytes)
  yield* set({ text }, at)
  yield* assertForm("packed", at)
  return text
})

/** Builds a tenant layer that prefetches as on a remote store, and counts its accesses to the rows of one server or definition. */
const observedProcess = Effect.gen(function*() {
  const accesses: Array<Uint8Array> = []
  const add = (key: Uint8Array) => void accesses.push(key)
  const before = ({ mutations }: Backend.CommitRequest) =>
    Effect.sync(() => mutations.forEach((write) => add(write.op === "clearRange" ? write.begin : write.key)))
  const remote = { ...yield* Backend.Backend, isRemote: true }
  const context = yield* Effect.provideService(
    interceptedTenant({ gets: add, reads: add, before }),
    Backend.Backend,
    remote
  )
  const count = (table: AnyTable) => accesses.filter(inTable(table)).length
  return { accesses, count, inProcess: inTenant(context) }
})

storeSuite((store, backend) => {
  const test = makeTests(backend, "forms")

  describe(`${store}: the forms of a state`, () => {
    for (const length of [2_000, 200_000]) {
      test(
        `an old version that grows a state to ${length} bytes splits it for good, and a subscriber sees every field`,
        Effect.gen(function*() {
          const [newer, older] = [define(), define({ state: Older })]
          const inOld = inTenant(yield* otherTenantLayer)
          const seen: Array<unknown> = []
          const { changes } = yield* newer.Doc.client({ tuid })
          yield* Effect.forkScoped(Stream.runForEach(changes, (state) => Effect.sync(() => seen.push(state))))
          const kept = { id: "k", note: "unknown" }
          yield* newer.set({ items: [kept], extra: 7 })
          const steps = [
            ["k\0", "small", "packed"],
            ["j", "still", "packed"],
            ["l", "x".repeat(length), "split"],
            ["m", "", "split"]
          ] as const
          for (const [id, text, form] of steps) {
            yield* inOld(older.set({ text, items: items(id, "k") }))
            yield* assertForm(form)
            const latest = yield* until(
              Effect.sync(() => seen.at(-1) as State | undefined),
              (state) => state?.text === text
            )
            assert.deepStrictEqual(latest, { text, items: [{ id }, kept], extra: 7 })
          }
        })
      )
    }

    test(
      "a state is split when its header would reach 1,800 bytes with its key, however long the tuid",
      Effect.gen(function*() {
        const app = define()
        for (const at of [tuid, ["t".repeat(900)]]) {
          yield* app.set({ text: `${yield* fillHeader(app, at)}x` }, at)
          yield* assertForm("split", at)
        }
      })
    )

    for (const form of ["packed", "split"] as const) {
      test(
        `a lock leaves a state ${form} according to the room in its header, and its handler's changes are merged`,
        Effect.gen(function*() {
          const app = define()
          if (form === "split") yield* fillHeader(app)
          const server = yield* Effect.provide(app.Doc.hosted({ tuid }), yield* app.host)
          const held = yield* Effect.forkChild(server.call("Hold"))
          yield* Effect.andThen(app.entered.await, assertForm(form))
          yield* server.priorityCall("Set", { text: "urgent" })
          yield* Effect.andThen(app.released.open, Fiber.join(held))
          assert.deepStrictEqual(yield* app.state, { text: "urgent", items: items("held") })
          yield* assertForm(form)
        })
      )
    }

    test(
      "a backfill that overflows a header splits the state, and a process that has cached it continues in rows",
      Effect.gen(function*() {
        const app = define()
        const text = yield* fillHeader(app)
        yield* inTenant(yield* otherTenantLayer)(define({ indexes }).host)
        yield* until(readStored(), ({ header }) => header.indexes?.length === 1)
        yield* assertForm("split")
        yield* app.set({ items: items("second") })
        assert.deepStrictEqual(yield* app.state, { text, items: items("second") })
      })
    )

    test(
      "a message that adds an index to a full header and shrinks the state leaves no rows behind",
      Effect.gen(function*() {
        yield* fillHeader(define())
        yield* define({ indexes }).set({ text: "", items: [] })
        yield* assertForm("packed")
      })
    )

    test(
      "a history that overflows a header splits the state, and the transaction's next call continues in rows",
      Effect.gen(function*() {
        const text = (yield* fillHeader(define())).toUpperCase()
        const app = define({ history: 200 })
        yield* Tenant.transact(Effect.all([app.setTx({ text }), app.setTx({ items: [] })]))
        yield* assertForm("split")
        assert.deepStrictEqual(yield* app.state, { text, items: [] })
      })
    )

    test(
      "a split that is rolled back to a savepoint leaves the state packed",
      Effect.gen(function*() {
        const { behaviour, setTx, state } = define()
        const undone = Effect.flip(behaviour.callTx("Refuse", { text: LARGE, items: [] }, { tuid: ["other"] }))
        const [, error] = yield* Tenant.transact(
          Effect.all([setTx({ items: items("a") }), undone, setTx({ extra: 1 })])
        )
        assert.strictEqual(error, "refused")
        yield* assertForm("packed")
        assert.deepStrictEqual(yield* state, { text: "", items: items("a"), extra: 1 })
      })
    )

    test(
      "a state that grows and shrinks within a batch keeps every change, and starts packed again after it terminates",
      Effect.gen(function*() {
        const app = define()
        const server = yield* Effect.provide(app.Doc.hosted({ tuid }), yield* app.host)
        const patches = [{ items: items("a") }, { extra: 1 }, { text: LARGE }, { items: items("b") }, { text: "" }]
        yield* Effect.forEach(patches, (patch) => server.call("Set", patch), { concurrency: "unbounded" })
        assert.deepStrictEqual(yield* app.state, { text: "", items: items("b"), extra: 1 })
        yield* Effect.all([server.call("Set", { text: LARGE }), server.call("Close"), server.call("Set", { extra: 2 })])
        yield* assertForm("packed")
      })
    )

    for (const [length, form] of [[10, "packed"], [2_000, "split"], [20_000, "split"]] as const) {
      test(
        `a packed state that a migration gives ${length} bytes is ${form}`,
        Effect.gen(function*() {
          yield* define().set({ items: items("dropped") })
          const text = "x".repeat(length)
          const next = define({ state: DgenServer.versions(State).to(State, () => ({ text, items: [] })) })
          yield* next.set({ extra: 1 })
          yield* assertForm(form)
          assert.deepStrictEqual(yield* fromStore(next.state), { text, items: [], extra: 1 })
        })
      )
    }

    test(
      "a schema with an annotation at any depth writes rows, also for a state that was packed",
      Effect.gen(function*() {
        yield* define().set({ items: items("a") })
        const tags = Schema.optionalKey(Schema.Array(Schema.suspend(() => StateCodec.term(Schema.String))))
        const annotated = define({ state: Schema.Struct({ ...State.fields, tags }) })
        for (const at of [tuid, ["new"]]) {
          yield* Effect.andThen(annotated.set({ text: "t" }, at), assertForm("split", at))
        }
        assert.deepStrictEqual(yield* annotated.state, { text: "t", items: items("a") })
      })
    )

    test(
      "a damaged pack fails its readers, and the consistency check reports it and rows beside it",
      Effect.gen(function*() {
        const app = define()
        yield* app.set({ text: "t" })
        const { header, key } = yield* readStored()
        yield* overwrite([
          { op: "set", key, value: Header.encode({ ...header, packedState: header.packedState!.slice(0, -1) }) },
          {
            op: "set",
            key: Uint8Array.of(...(yield* serverKeys(tuid, "Doc")).state, 0x15, 1),
            value: new Uint8Array(0)
          }
        ])
        assert.strictEqual((yield* Effect.flip(app.state))._tag, "StateError")
        assert.strictEqual((yield* Effect.flip(app.set({ text: "u" })))._tag, "StateError")
        assert.sameMembers(yield* findings, ["orphan", "unreadable"])
      })
    )

    for (const role of ["host", "guest"]) {
      test(
        `a ${role} touches no state rows, load failure or manifest for new or packed servers, and prefetches after a split one`,
        Effect.gen(function*() {
          // A guest runs no definition that has locks.
          class Doc extends DgenServer.Service<Doc>()("Doc", { ...OPTIONS, messages: { Set: OPTIONS.messages.Set } }) {}
          const behaviour = Doc.behaviour({ init, handlers: { Set: applyPatch } })
          const host = Layer.build(Doc.layerHost(behaviour))
          const { set } = define()
          const { accesses, count, inProcess } = yield* observedProcess
          yield* Effect.all([set({ text: "t" }, ["packed"]), set({ text: LARGE }, ["split"])])
          if (role === "guest") yield* Effect.andThen(host, inProcess(Layer.build(Doc.layerInline(behaviour))))
          else yield* inProcess(host)
          const call = (id: string) =>
            inProcess(Effect.flatMap(Doc.client({ tuid: [id] }), (client) => client.call("Set", { extra: 1 })))
          yield* Effect.andThen(call("first"), Effect.sleep("1 second"))
          accesses.length = 0
          yield* Effect.all([call("packed"), call("new")])
          assert.deepStrictEqual([Headers, States, LoadFailures, Manifests].map(count), [4, 0, 0, 0])
          yield* call("split")
          accesses.length = 0
          yield* call("unknown")
          assert.strictEqual(count(States), 1)
        })
      )
    }
  })
})
