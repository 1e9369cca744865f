/** Tests appending to an event log and reading it in pages. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Layer, Metric, Schema, Stream } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import { storeSuite } from "../../../support/storeSuite.ts"
import { defectOf, inTenant, interceptedTenant, makeTests, otherTenantLayer, scan, until } from "../../support.ts"
import { chats, countEventReads, errorTag, eventRows, eventsOf, findings, numbered, tuid } from "./support.ts"

const { append, Chat, client, host, read, texts } = chats()

storeSuite((store, backend) => {
  const test = makeTests(backend, "events")

  describe(`${store}: emitting events`, () => {
    test(
      "an event is appended by the commit that emits it, or not at all",
      Effect.gen(function*() {
        const before = yield* Clock.currentTimeMillis
        yield* host
        const chat = yield* client
        yield* chat.call("Say", ["a", "b"])
        assert.strictEqual(yield* errorTag(chat.call("Refuse", ["refused"])), "Refused")
        yield* chat.cast("Crash", ["crashed"])
        yield* Effect.flip(Tenant.transact(Effect.andThen(Chat.emitTx("aborted", { tuid }), Effect.fail("abort"))))
        yield* chat.call("Say", ["c"])
        yield* append(["d"])
        yield* chat.emit("e")
        const { items } = yield* read()
        assert.deepStrictEqual(eventsOf(items), ["a", "b", "c", "d", "e"])
        assert.isAtLeast(items[0]!.time.epochMilliseconds, Math.floor(before))
        assert.deepStrictEqual(yield* findings, [])
      })
    )

    test(
      "emitting an event neither creates nor wakes its server",
      Effect.gen(function*() {
        yield* host
        const chat = yield* client
        yield* chat.emit("a")
        assert.isUndefined(yield* chat.state)
        assert.deepStrictEqual(yield* scan(tuid), [])
      })
    )

    test(
      "an append reads nothing, and concurrent emits of a process share commits",
      Effect.gen(function*() {
        let [reads, commits] = [0, 0]
        const layer = yield* interceptedTenant({
          ...yield* countEventReads(() => reads++),
          after: () => Effect.delay(Effect.sync(() => commits++), 1)
        })
        const chat = yield* inTenant(layer)(client)
        yield* chat.emit("first")
        reads = commits = 0
        yield* Effect.forEach(numbered(200), chat.emit, { concurrency: "unbounded" })
        assert.strictEqual(reads, 0)
        assert.isAtMost(commits, 5)
        assert.deepStrictEqual((yield* texts({ limit: 1_000 })).slice(1), numbered(200))
      })
    )

    test(
      "a server whose init emits an event is stored, so that init does not emit it again",
      Effect.gen(function*() {
        class Room extends DgenServer.Service<Room>()("Room", {
          hosted: true,
          state: Schema.Int,
          messages: { Peek: DgenServer.call() },
          events: Schema.String
        }) {}
        yield* Layer.build(Room.layerHost(Room.behaviour({
          init: Effect.as(Room.emitSelfTx("created"), 0),
          handlers: { Peek: (_, state) => DgenServer.reply(undefined, state) }
        })))
        const room = yield* Room.client({ tuid })
        yield* Effect.replicateEffect(room.call("Peek"), 3)
        assert.deepStrictEqual(eventsOf(yield* Stream.runCollect(room.events({ follow: false }))), ["created"])
      })
    )

    test(
      "a started server has an event log, and killing its handle deletes the log",
      Effect.gen(function*() {
        class Audit
          extends DgenServer.Service<Audit>()("Audit", { state: Schema.Int, messages: {}, events: Schema.Int })
        {}
        const audit = yield* Audit.start(Audit.behaviour({ init: Effect.succeed(0), handlers: {} }), {
          tuid: ["Audit"]
        })
        yield* audit.emit(1)
        yield* Tenant.transact(Audit.emitTx(2))
        assert.deepStrictEqual(eventsOf((yield* Tenant.transact(Audit.readEvents())).items), [1, 2])
        yield* audit.kill
        yield* until(eventRows, (rows) => rows.length === 0)
      })
    )

    test(
      "an invalid or oversized event is rejected with an error that names it, and nothing is appended",
      Effect.gen(function*() {
        const chat = yield* client
        const invalid = yield* Effect.flip(chat.emit(1 as never))
        assert.match(invalid.message, /^Chat \["ada"\]: the payload of "event" does not match its schema/)
        assert.include(defectOf(yield* Effect.exit(append([1 as never]))), "does not match its schema")
        const huge = "x".repeat(5_000_001)
        assert.strictEqual(yield* errorTag(chat.emit(huge)), "PayloadTooLarge")
        assert.strictEqual(yield* errorTag(append(["small", huge])), "PayloadTooLarge")
        assert.include(defectOf(yield* Effect.exit(Tenant.transact(Chat.emitSelfTx("a")))), "inside a handler of Chat")
        assert.deepStrictEqual(yield* eventRows, [])
      })
    )

    test(
      "emitted events are counted in the application's metric registry when they commit",
      Effect.gen(function*() {
        yield* host
        const chat = yield* client
        yield* chat.call("Say", ["a", "b"])
        yield* Effect.flip(chat.call("Refuse", ["refused"]))
        yield* chat.emit("c")
        const metric = (yield* Metric.snapshot).find(({ id }) => id === "effect_dgen_events_emitted_total")
        assert.deepInclude(metric?.state, { count: 3 })
      }).pipe(Effect.provideService(Metric.MetricRegistry, new Map()))
    )
  })

  describe(`${store}: reading events in pages`, () => {
    const pages = Effect.fnUntraced(function*(options: DgenServer.ReadEventsOptions) {
      const result: Array<ReadonlyArray<string>> = []
      let { cursor } = options
      do {
        const page = yield* read({ ...options, cursor })
        result.push(eventsOf(page.items))
        cursor = page.cursor
      } while (cursor !== undefined)
      return result
    })

    test(
      "pages continue after their cursor in either direction, and the last page has no cursor",
      Effect.gen(function*() {
        assert.deepStrictEqual(yield* pages({}), [[]])
        yield* append(numbered(4))
        yield* append(["nested"], [...tuid, 1])
        assert.deepStrictEqual(yield* pages({ limit: 2 }), [["0", "1"], ["2", "3"]])
        assert.deepStrictEqual(yield* pages({ limit: 3, reverse: true }), [["3", "2", "1"], ["0"]])
        const { cursor } = (yield* read()).items[1]!
        assert.deepStrictEqual(yield* pages({ cursor }), [["2", "3"]])
        assert.deepStrictEqual(yield* pages({ cursor, reverse: true }), [["0"]])
      })
    )

    test.slow(
      "events of several megabytes are read back unchanged, in pages of bounded size",
      Effect.gen(function*() {
        const events = ["a".repeat(4_000_000), "b".repeat(3_990), "c".repeat(4_000), "d".repeat(4_000_000)]
        for (const event of [...events, events[0]!]) yield* append([event])
        const result = yield* pages({})
        assert.deepStrictEqual(result.map(({ length }) => length), [4, 1])
        assert.isTrue(result[0]!.every((event, index) => event === events[index]))
      })
    )

    test(
      "a transaction that has emitted events reads only the committed ones",
      Effect.gen(function*() {
        yield* append(["a", "b"])
        const seen = yield* Tenant.transact(Effect.andThen(
          Chat.emitTx("own", { tuid }),
          Effect.forEach([false, true], (reverse) => Chat.readEvents({ tuid, reverse }))
        ))
        assert.deepStrictEqual(seen.map(({ items }) => eventsOf(items)), [["a", "b"], ["b", "a"]])
        assert.deepStrictEqual(yield* texts(), ["a", "b", "own"])
      })
    )

    test(
      "transactions that read the end of a log and append to it are serializable",
      Effect.gen(function*() {
        const appendNext = Tenant.transact(Effect.flatMap(
          Chat.readEvents({ tuid, reverse: true, limit: 1 }),
          ({ items }) =>
            Effect.andThen(Effect.yieldNow, Chat.emitTx(String(Number(items[0]?.event ?? -1) + 1), { tuid }))
        ))
        const other = inTenant(yield* otherTenantLayer)
        yield* Effect.replicateEffect(Effect.all([appendNext, other(appendNext)], { concurrency: 2 }), 5, {
          concurrency: 2
        })
        assert.deepStrictEqual(yield* texts(), numbered(10))
      })
    )

    test(
      "reading the last page takes the same number of reads for a long log as for a short one",
      Effect.gen(function*() {
        let reads = 0
        const layer = yield* interceptedTenant(yield* countEventReads(() => reads++))
        for (const count of [10, 1_000]) {
          yield* append(numbered(count))
          reads = 0
          assert.lengthOf(yield* inTenant(layer)(texts({ reverse: true, limit: 10 })), 10)
          assert.strictEqual(reads, 3)
        }
      })
    )

    test(
      "a garbled cursor, or one of another server or definition, is rejected as an invalid option",
      Effect.gen(function*() {
        const other = chats(undefined, "Other")
        yield* Effect.all([append(["a"]), append(["b"], ["bob"]), other.append(["c"])])
        const [own, bobs, others] = (yield* Effect.all([read(), read({ tuid: ["bob"] }), other.read()]))
          .map(({ items }) => items[0]!.cursor)
        const flipped = `${own!.slice(0, 12)}${own![12] === "A" ? "B" : "A"}${own!.slice(13)}`
        const chat = yield* client
        for (const cursor of [bobs, others, flipped, own!.slice(1), `${own}A`, "", "💥", 7 as never]) {
          for (const reading of [Effect.asVoid(read({ cursor })), Stream.runDrain(chat.events({ cursor }))]) {
            assert.deepInclude(yield* Effect.flip(reading), { _tag: "InvalidOption", option: "cursor", server: "Chat" })
          }
        }
        assert.include(defectOf(yield* Effect.exit(read({ limit: 0 }))), "limit")
      })
    )

    test(
      "an older event is migrated when it is read, and a newer one is an error that a reader can skip",
      Effect.gen(function*() {
        class Newer extends DgenServer.Service<Newer>()("Chat", {
          hosted: true,
          state: Schema.Int,
          messages: {},
          events: DgenServer.versions(Schema.String).to(Schema.Struct({ text: Schema.String }), (text) => ({ text }))
        }) {}
        yield* append(["old"])
        yield* Tenant.transact(Newer.emitTx({ text: "new" }, { tuid }))
        yield* append(["old again"])
        const { items } = yield* Tenant.transact(Newer.readEvents({ tuid }))
        assert.deepStrictEqual(eventsOf(items), [{ text: "old" }, { text: "new" }, { text: "old again" }])

        const seen: Array<string> = []
        const stream = (yield* client).events()
        const error = yield* Effect.flip(Stream.runForEach(stream, ({ event }) => Effect.sync(() => seen.push(event))))
        assert.deepStrictEqual(seen, ["old"])
        assert.deepInclude(error, { _tag: "UndecodableEvent", reason: "NewerVersion", cursor: items[1]!.cursor })
        assert.deepStrictEqual(yield* texts({ cursor: items[1]!.cursor }), ["old again"])
        const stored = yield* Tenant.transact(Admin.servers.events("Chat", tuid))
        assert.deepStrictEqual(stored.items.map(({ version }) => version), [1, 2, 1])
      })
    )

    test(
      "a page ends before an undecodable event, so continuing from the error's cursor skips only that event",
      Effect.gen(function*() {
        class Strict extends DgenServer.Service<Strict>()("Chat", {
          hosted: true,
          state: Schema.Int,
          messages: {},
          events: Schema.NonEmptyString
        }) {}
        yield* append(["", "1", "2", "", "4", "", "", "5", ""])
        const expected = ["?", "1", "2", "?", "4", "?", "?", "5", "?"]
        type Read = (
          cursor: string | undefined,
          add: (entry: { event: string }) => void
        ) => Effect.Effect<string | undefined, unknown, Tenant.Tenant>
        const readAll = Effect.fnUntraced(function*(read: Read) {
          const seen: Array<string> = []
          let cursor: string | undefined
          do {
            cursor = yield* Effect.catchIf(
              read(cursor, ({ event }) => seen.push(event)),
              Schema.is(DgenServer.UndecodableEvent),
              (error) => Effect.sync(() => (seen.push("?"), error.cursor))
            )
          } while (cursor !== undefined)
          return seen
        })
        for (const reverse of [false, true]) {
          for (const limit of [1, 2, 3, 100]) {
            const seen = yield* readAll((cursor, add) =>
              Effect.map(
                Tenant.transact(Strict.readEvents({ tuid, cursor, limit, reverse })),
                (page) => (page.items.forEach(add), page.cursor)
              )
            )
            assert.deepStrictEqual(seen, reverse ? expected.toReversed() : expected)
          }
        }
        const { events } = yield* Strict.client({ tuid })
        const streamed = yield* readAll((cursor, add) =>
          Effect.as(
            Stream.runForEach(events({ cursor, follow: false }), (entry) => Effect.sync(() => add(entry))),
            undefined
          )
        )
        assert.deepStrictEqual(streamed, expected)
      })
    )
  })
})
