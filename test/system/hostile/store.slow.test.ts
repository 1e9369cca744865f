/** Tests that a server, its callers and its operators keep working when the store contains corrupt rows. */
import { assert, describe } from "@effect/vitest"
import { type Context, Effect, Fiber, Layer, Logger, Result, Schema } from "effect"
import { type Backend, type BackendError, DgenQueue, DgenServer, MemoryBackend, Tenant, Tuple } from "effect-dgen"
import type { SeededRandom } from "../../../src/internal/backend/memory/simulation/random.ts"
import { packValue } from "../../../src/internal/base/encoding/codec.ts"
import * as Envelopes from "../../../src/internal/queue/envelope.ts"
import { DeadLetterRows } from "../../../src/internal/queue/layout.ts"
import { processesPrefix } from "../../../src/internal/store/keys/layout.ts"
import { Records, Replies } from "../../../src/internal/store/keys/processTables.ts"
import { INSTANCE_ID_BYTES } from "../../../src/internal/store/table/limits.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import {
  fastRestart,
  inTenant,
  otherTenantLayer,
  overwrite,
  rowsUnder,
  scan,
  serverKeys,
  type TestServices,
  until
} from "../../server/support.ts"
import { itVirtual } from "../../support/itVirtual.ts"
import { makeRandom, seed } from "../../support/seed.ts"
import { byTier } from "../../support/tier.ts"
import { mutateBytes, mutateList, randomBytes, randomValue } from "./bytes.ts"

class Log extends DgenServer.Service<Log>()("Log", {
  state: Schema.Array(Schema.String),
  messages: {
    Note: DgenServer.cast({ payload: { item: Schema.String } }),
    Read: DgenServer.call({ success: Schema.Array(Schema.String) })
  }
}) {}

const behaviour = Log.behaviour({
  init: Effect.succeed([]),
  handlers: {
    Note: ({ item }, log) => DgenServer.noReply([...log, item]),
    Read: (_, log) => DgenServer.reply(log, log)
  }
})

const options = { tuid: ["Log"], deadLetterThreshold: 1, undecodableGrace: 0, ...fastRestart }

const ROUNDS = byTier({ quick: 12, full: 60 })
const ROWS = 25

const runInFreshStore = (stream: number, run: (random: SeededRandom) => Effect.Effect<void, unknown, TestServices>) =>
  Effect.suspend(() => run(makeRandom(stream))).pipe(
    Effect.scoped,
    Effect.provide(Tenant.layer(["hostile"]).pipe(Layer.provideMerge(Layer.fresh(MemoryBackend.layer)))),
    Effect.provide(Logger.layer([])),
    Effect.mapError((cause) => new Error(`stream ${stream}`, { cause }))
  )

/** Defines a test that runs in `count` fresh stores, each with its own random stream. */
const testInFreshStores = (
  title: string,
  from: number,
  count: number,
  run: (random: SeededRandom) => Effect.Effect<void, unknown, TestServices>
) =>
  itVirtual(
    title,
    () =>
      Effect.forEach(Array.from({ length: count }, (_, i) => from + i), (stream) => runInFreshStore(stream, run), {
        discard: true
      })
  )

const envelope = Envelopes.encode({
  tag: "Note",
  payload: { item: "x" },
  caller: { instance: new Uint8Array(INSTANCE_ID_BYTES), id: 1, millis: 1 },
  trace: undefined,
  millis: 1,
  id: undefined
})

const shape = [1, "Note", { item: "x" }, [new Uint8Array(INSTANCE_ID_BYTES), 1, 1], null, 1, null]
const deadShape = [1, 3, 1_700_000_000_000, "reason", envelope]

const sharedShape = [Uint8Array.of(0x91, 5), [7, "x", 1e9, -1]]

const oneOf = <A>(random: SeededRandom, list: ReadonlyArray<A>): A => list[random.between(0, list.length - 1)]!

const randomRowValue = (random: SeededRandom, list: ReadonlyArray<unknown>, header: number): Uint8Array => {
  const bytes = oneOf(random, [
    () => packValue(mutateList(random, list)),
    () => mutateBytes(random, packValue(list)),
    () => packValue(randomValue(random)),
    () => randomBytes(random, 40)
  ])()
  return random.chance(0.8) ? new Uint8Array(Buffer.concat([new Uint8Array(header), bytes])) : bytes
}

/** Returns a valid or mutated key under a prefix. The key is always inside the tuple range of the prefix. */
const randomKeyUnder = (random: SeededRandom, prefix: Uint8Array, tuple: Tuple.Tuple): Uint8Array => {
  const valid = Tuple.pack(tuple, prefix)
  if (random.chance(0.7)) return valid
  const other = mutateBytes(random, valid.subarray(prefix.length))
  return other.length === 0 || other[0] === 0xff ? valid : new Uint8Array(Buffer.concat([prefix, other]))
}

const number = (random: SeededRandom): Tuple.Element => oneOf(random, [0, 0, 1, 1, 2, 3, 0.5, -1, 1e300, "x", null])

/** Returns a valid or corrupt chunk key. Its versionstamp sorts before all commits of this run. */
const randomChunkKey = (random: SeededRandom, prefix: Uint8Array): Uint8Array => {
  const stamp = new Tuple.Versionstamp(Uint8Array.of(0, 0, 0, 0, 0, 0, 0, 0, 0, random.between(0, 5)), 0)
  return randomKeyUnder(random, prefix, [stamp, number(random), number(random)])
}

const put = (rows: ReadonlyArray<readonly [Uint8Array, Uint8Array]>) =>
  overwrite(rows.map(([key, value]) => ({ op: "set", key, value })))

const makeRows = <A>(make: () => A): Array<A> => Array.from({ length: ROWS }, make)

const peek = (limit: number, after?: string) =>
  Effect.map(Tenant.transact(DgenQueue.peekDeadLetters(Log.queue(), { limit, cursor: after })), (page) => page.items)

/** Lists all dead letters page by page. More pages than rows means that pagination does not terminate. */
const listDeadLetters = (random: SeededRandom, maximum: number) =>
  Effect.gen(function*() {
    const found: Array<DgenQueue.DeadLetter> = []
    for (let after: string | undefined, pages = 0;; pages++) {
      assert.isAtMost(pages, maximum)
      const page = yield* peek(random.between(1, 5), after)
      if (page.length === 0) return found
      found.push(...page)
      after = page.at(-1)!.id
    }
  })

const drainDeadLetters = (random: SeededRandom) =>
  Effect.gen(function*() {
    const dead = DeadLetterRows.prefixOf(yield* serverKeys(["Log"]))
    for (let left = (yield* rowsUnder(dead)).length; left > 0;) {
      for (const { id } of yield* peek(100)) {
        // Rows of one commit can share an id. Each call removes one of them.
        const operation = random.chance(0.5) ? DgenQueue.removeDeadLetter : DgenQueue.requeue
        const taken = yield* Effect.result(Tenant.transact(operation(Log.queue(), id)))
        assert.isTrue(Result.isSuccess(taken), id)
        assert.deepInclude(yield* Effect.flip(Tenant.transact(DgenQueue.removeDeadLetter(Log.queue(), `${id}0`))), {
          _tag: "NameNotFound",
          kind: "dead letter"
        })
      }
      const now = (yield* rowsUnder(dead)).length
      assert.isBelow(now, left)
      left = now
    }
  })

describe(`corrupt rows (seed ${seed})`, () => {
  testInFreshStores(
    "corrupt dead letters can be listed, requeued and removed",
    0,
    ROUNDS,
    (random) =>
      Effect.gen(function*() {
        const dead = DeadLetterRows.prefixOf(yield* serverKeys(["Log"]))
        yield* put(makeRows(() => [randomChunkKey(random, dead), randomRowValue(random, deadShape, 0)]))
        const rows = yield* rowsUnder(dead)
        const letters = yield* listDeadLetters(random, rows.length)
        assert.isAbove(letters.length, 0)
        for (const { deadLetteredAt, attempts, bytes, cause } of letters) {
          assert.isTrue(Number.isSafeInteger(attempts) && attempts >= 0)
          assert.strictEqual(typeof cause, "string")
          assert.instanceOf(bytes, Uint8Array)
          assert.isFalse(Number.isNaN(deadLetteredAt.epochMilliseconds))
        }
        yield* drainDeadLetters(random)
        assert.deepStrictEqual(yield* peek(10), [])
        yield* DgenQueue.removeAllDeadLetters(Log.queue())
      })
  )

  itVirtual(
    "malformed dead letter ids and cursors are rejected",
    () =>
      runInFreshStore(0, () =>
        Effect.gen(function*() {
          for (
            const after of ["", "no", "key-", "key-0", "f".repeat(24), "0".repeat(23), 5, null, {}, ["0".repeat(24)]]
          ) {
            const error = yield* Effect.flip(peek(1, after as any)) as Effect.Effect<BackendError.BackendError>
            assert.strictEqual(error.reason._tag, "InvalidArgument")
            for (const operation of [DgenQueue.removeDeadLetter, DgenQueue.requeue]) {
              const missing = yield* Effect.flip(Tenant.transact(operation(Log.queue(), after as any)))
              assert.deepInclude(missing, { _tag: "NameNotFound", kind: "dead letter" })
            }
          }
        }))
  )

  testInFreshStores(
    "corrupt queue rows become dead letters and do not block other messages",
    1_000,
    ROUNDS / 2,
    (random) =>
      Effect.gen(function*() {
        const logKeys = yield* serverKeys(["Log"])
        const [dead, { items, prefix }] = [DeadLetterRows.prefixOf(logKeys), logKeys]
        const client = yield* Log.client()
        yield* put(makeRows(() => [randomChunkKey(random, items), randomRowValue(random, shape, 4)]))
        yield* client.cast("Note", { item: "first" })
        yield* put(makeRows(() => [randomChunkKey(random, items), randomRowValue(random, shape, 4)]))
        yield* client.cast("Note", { item: "last" })
        const log = yield* Log.start(behaviour, { ...options, consumeK: random.between(1, 10) })
        const read = yield* log.call("Read", undefined, { timeout: "20 seconds" })
        assert.deepStrictEqual(read.filter((item) => item === "first" || item === "last"), ["first", "last"])
        yield* until(rowsUnder(items), (rows) => rows.length === 0)
        assert.isAbove((yield* rowsUnder(dead)).length, 0)
        // Stop the consumer, which would dead-letter the requeued rows again.
        yield* log.stop()
        yield* drainDeadLetters(random)
        yield* log.kill
        assert.deepStrictEqual(yield* rowsUnder(prefix), [])
        assert.deepStrictEqual(yield* scan(["Log"]), [])
      })
  )

  testInFreshStores(
    "a message whose first chunk ends inside its header becomes a dead letter",
    1_500,
    1,
    () =>
      Effect.gen(function*() {
        const { items } = yield* serverKeys(["Log"])
        const chunk = (number: number) => Tuple.pack([new Tuple.Versionstamp(new Uint8Array(10), 1), number, 2], items)
        yield* put([[chunk(1), Uint8Array.of(0, 0)], [chunk(2), Uint8Array.of(0, 7, 0xc1)]])
        yield* Effect.flatMap(Log.client(), (client) => client.cast("Note", { item: "next" }))
        const log = yield* Log.start(behaviour, options)
        assert.deepStrictEqual(yield* log.call("Read", undefined, { timeout: "100 millis" }), ["next"])
        assert.lengthOf(yield* peek(10), 1)
      })
  )

  testInFreshStores(
    "corrupt reply and heartbeat rows do not block a call",
    2_000,
    ROUNDS / 2,
    (random) =>
      Effect.gen(function*() {
        const caller: Context.Context<Tenant.Tenant> = yield* otherTenantLayer
        const { instance, prefix } = yield* inTenant(caller)(CurrentTenant)
        const replies = Replies.in(prefix, [instance]).prefix
        const processes = processesPrefix(prefix)
        const corruptRows = makeRows(() =>
          [
            randomKeyUnder(random, replies, [
              oneOf(random, [number(random), "shared"]),
              number(random),
              number(random)
            ]),
            oneOf(random, [randomBytes(random, 20), randomRowValue(random, sharedShape, 0)])
          ] as const
        )
        yield* put([
          ...corruptRows,
          ...makeRows(() =>
            [randomKeyUnder(random, processes, [random.bytes(20), ...Records.name]), randomBytes(random, 9)] as const
          )
        ])
        const client = yield* inTenant(caller)(Log.client())
        const calling = yield* Effect.forkChild(client.call("Read", undefined, { timeout: "20 seconds" }))
        yield* Log.start(behaviour, options)
        // The call either gets its reply, or fails immediately because a corrupt row has its call id.
        const result = yield* Effect.result(Fiber.join(calling))
        if (Result.isSuccess(result)) assert.deepStrictEqual(result.success, [])
        else assert.notStrictEqual(result.failure._tag, "CallTimeout")
        // Replies are delivered before their rows are deleted. The real reply can also arrive after a corrupt row has
        // ended the call, so wait only for the corrupt rows to disappear.
        const isCorruptRow = (row: Backend.KeyValue) =>
          corruptRows.some(([key, value]) =>
            Buffer.compare(key, row.key) === 0 && Buffer.compare(value, row.value) === 0
          )
        yield* until(rowsUnder(replies), (rows) => !rows.some(isCorruptRow))
      })
  )
})
