/** Tests `stateTx`, `statesTx` and the pages of `list` and `find` that have states. */
import { assert, describe } from "@effect/vitest"
import { Effect, Fiber, Latch, Layer, Schema, Stream } from "effect"
import { DgenServer, StateCodec, Tenant, Transaction } from "effect-dgen"
import { CurrentAttempt } from "../../../../src/internal/store/transaction/attempt/service.ts"
import { failWithDefect } from "../../../support/defects.ts"
import { remoteTenant } from "../../../support/remoteLink.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { captureLogs, inTenant, makeTests, otherTenantLayer, until } from "../../support.ts"
import { Account, accountOptions, at, makeBank, Overdrawn } from "./bank.ts"

const { transact } = Tenant
const write = Transaction.set(["written"], Uint8Array.of(1))

class Newer extends DgenServer.Service<Newer>()("Account", {
  hosted: true,
  state: DgenServer.versions(accountOptions.state).to(Schema.String, ({ balance }) => `${balance} EUR`),
  messages: { Set: DgenServer.call({ payload: Schema.String, transactional: true }) }
}) {}

const newer = Newer.behaviour({
  init: Effect.succeed(""),
  handlers: { Set: (text) => DgenServer.reply(undefined, text) }
})

class Note extends DgenServer.Service<Note>()("Note", {
  hosted: true,
  state: Schema.String,
  messages: { Set: DgenServer.call({ payload: Schema.String, transactional: true }) },
  indexes: { length: DgenServer.index((text) => [[text.length]]) }
}) {}

const note = Note.behaviour({
  init: Effect.succeed(""),
  handlers: { Set: (text) => DgenServer.reply(undefined, text) }
})

storeSuite((name, backend) => {
  const test = makeTests(backend, "stateTx")
  const gen = (title: string, body: () => Effect.fn.Return<void, unknown, any>) => test(title, Effect.gen(body) as any)

  describe(`${name}: reading many states`, () => {
    gen("statesTx returns the states in order, migrates them in memory and writes nothing", function*() {
      const { add } = makeBank()
      yield* transact(Effect.all([add("a", 1), add("b", 2)]))
      const writeCount = Effect.map(CurrentAttempt, (tx) => tx.writeCount)
      const read = Effect.all([Newer.statesTx([["b"], ["absent"], ["a"], ["b"]]), Newer.statesTx([]), writeCount])
      assert.deepStrictEqual(yield* transact(read), [["102 EUR", undefined, "101 EUR", "102 EUR"], [], 0])
      assert.deepStrictEqual(yield* transact(Account.stateTx(["a"])), { balance: 101 })
      for (const tuids of ["a", ["a"], undefined] as Array<never>) {
        assert.instanceOf(yield* Effect.flip(failWithDefect(transact(Account.statesTx(tuids)))), DgenServer.InvalidTuid)
      }
    })

    gen("stateTx sees the earlier callTx calls of its transaction, but not one that was undone", function*() {
      const { account, add, scripts } = makeBank()
      scripts.fail = Effect.andThen(add("a", 1_000), Effect.fail(new Overdrawn({ balance: 0 })))
      const read = Effect.map(Account.stateTx(["a"]), (state) => state?.balance)
      const undone = Effect.isFailure(account.callTx("Run", "fail", at("b")))
      const seen = yield* transact(Effect.all([read, add("a", 1), read, undone, read]))
      assert.deepStrictEqual(seen, [undefined, 101, 101, true, 101])
    })

    gen("stateTx sees a concurrent callTx of its transaction completely or not at all", function*() {
      const { context } = yield* remoteTenant
      for (let yields = 0; yields < 8; yields++) {
        yield* transact(makeBank().add(yields, 1))
        const set = Effect.andThen(
          Effect.replicateEffect(Effect.yieldNow, yields),
          newer.callTx("Set", "new", at(yields))
        )
        const [state] = yield* inTenant(context)(
          transact(Effect.all([Newer.stateTx([yields]), set], { concurrency: 2 }))
        )
        assert.oneOf(state, ["101 EUR", "new"])
      }
    })

    gen("a transaction that writes runs again if a state that it has read is created or changed", function*() {
      const { add } = makeBank()
      const other = inTenant(yield* otherTenantLayer)
      for (const expected of [101, 102]) {
        const [hasRead, hasChanged] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
        const body = Effect.tap(Account.stateTx(["a"]), Effect.all([hasRead.open, hasChanged.await, write]))
        const reader = yield* Effect.forkChild(transact(body))
        yield* Effect.all([hasRead.await, other(transact(add("a", 1))), hasChanged.open])
        assert.deepStrictEqual(yield* Fiber.join(reader), { balance: expected })
      }
    })

    gen("the round trips of reading states do not depend on their number", function*() {
      const { add } = makeBank()
      const tuids = Array.from({ length: 50 }, (_, n) => [n] as const)
      yield* transact(Effect.forEach(tuids, ([n]) => add(n, 1)))
      const { context, link } = yield* remoteTenant
      const reads: Array<[number, Effect.Effect<unknown, unknown, Transaction.Transaction>]> = [
        [1, Account.statesTx(tuids)],
        [1, Effect.forEach(tuids, Account.stateTx, { concurrency: "unbounded" })],
        [3, Account.list({ states: true })]
      ]
      for (const [expected, read] of reads) {
        const body = Effect.all([read, write])
        yield* inTenant(context)(transact(write))
        link.roundTrips.length = 0
        yield* inTenant(context)(transact(body))
        // The list can also have transactions of background loops.
        assert.isAtMost(Math.min(...link.roundTrips), expected + 1)
      }
    })

    gen("a handler reads other servers, and reading a server whose handler is running is a defect", function*() {
      const { account, add, host, scripts } = makeBank()
      yield* transact(Effect.all([add("a", 1), add("b", 2), add("c", 3)]))
      let seen: unknown
      scripts.others = Effect.map(Account.statesTx([["b"], ["c"]]), (states) => seen = states)
      yield* inTenant((yield* remoteTenant).context)(Effect.scoped(Effect.andThen(
        host(),
        Effect.flatMap(Account.client(at("a")), (client) => client.call("Run", "others", { timeout: "1 minute" }))
      )))
      assert.deepStrictEqual(seen, [{ balance: 102 }, { balance: 103 }])
      scripts.own = Account.stateTx(["a"])
      scripts.nested = account.callTx("Run", "own", at("b"))
      scripts.listed = Account.list({ states: true })
      for (const script of ["own", "nested", "listed"]) {
        const { message } = yield* Effect.flip(failWithDefect(transact(account.callTx("Run", script, at("a")))))
        assert.match(message, /Account \["a"\]: (stateTx|list) forms a cycle.*Use the state that the handler receives/)
      }
    })

    gen("a list gives an unreadable state's error to its item, and has the states of the others", function*() {
      const { account } = makeBank()
      for (const name of ["a", "c"]) yield* transact(account.callTx("Add", 1, at(name)))
      yield* transact(newer.callTx("Set", "new", at("b")))
      const page = yield* transact(Account.list({ states: true }))
      for (const items of [page.items, yield* Stream.runCollect(Account.listAll({ states: true, limit: 1 }))]) {
        assert.deepStrictEqual(items.map(({ error, state }) => error ? error.reason : state.balance), [
          101,
          "NewerVersion",
          101
        ])
      }
    })

    gen("an unreadable state is a StateError, which blocks a handler without a dead letter", function*() {
      const { host, scripts } = makeBank()
      yield* transact(newer.callTx("Set", "new", at("b")))
      for (const read of [Account.stateTx(["b"]), Effect.asVoid(Account.statesTx([["a"], ["b"]]))]) {
        const error = yield* Effect.flip(transact(Effect.asVoid(read)))
        assert.instanceOf(error, StateCodec.StateError)
        assert.deepInclude(error, { reason: "NewerVersion", tuid: "[\"b\"]" })
      }
      const logs = captureLogs()
      scripts.read = Account.stateTx(["b"])
      yield* Effect.provide(host({ restart: undefined }), logs.layer)
      const client = yield* Account.client(at("a"))
      yield* client.cast("RunLater", "read")
      yield* until(Effect.sync(() => logs.count("the unreadable state of another server")), (count) => count > 0)
      yield* (yield* Account.client(at("b"))).kill
      yield* until(client.state, (state) => state?.balance === 101)
    })

    gen("pages with states end at 1 MB, and together have every server once", function*() {
      yield* Layer.build(Note.layerHost(note))
      const lengths = [10, 400_000, 400_001, 400_002, 1_100_000, 1_100_001]
      for (const n of lengths) yield* transact(note.callTx("Set", "x".repeat(n), at(n)))
      const pagesOf = <A extends { readonly tuid: unknown; readonly state: string | undefined }>(
        read: (cursor: string | undefined) => Effect.Effect<DgenServer.Page<A>, unknown, Transaction.Transaction>
      ) =>
        Effect.gen(function*() {
          const pages: Array<Array<number>> = []
          let cursor: string | undefined
          do {
            const page = yield* transact(read(cursor))
            for (const { state, tuid } of page.items) assert.deepStrictEqual(tuid, [state?.length])
            pages.push(page.items.map(({ state }) => state!.length))
            cursor = page.cursor
          } while (cursor !== undefined)
          return pages
        })
      const expected = [[10, 400_000, 400_001], [400_002], [1_100_000], [1_100_001]]
      assert.deepStrictEqual(yield* pagesOf((cursor) => Note.list({ states: true, cursor })), expected)
      assert.deepStrictEqual(yield* pagesOf((cursor) => Note.find("length", { states: true, cursor })), expected)
      const reversed = yield* Stream.runCollect(Note.findAll("length", { states: true, reverse: true }))
      assert.deepStrictEqual(reversed.map(({ key }) => key[0]), lengths.toReversed())
      assert.lengthOf(yield* Stream.runCollect(Note.listAll({ states: true, limit: 2 })), lengths.length)
      const invalid = yield* Effect.flip(failWithDefect(transact(Note.list({ states: 1 as never }))))
      assert.deepInclude(invalid, { _tag: "InvalidOption", option: "states" })
    })
  })
})
