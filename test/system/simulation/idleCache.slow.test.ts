/**
 * Tests how long hosts cache states: until `idleTimeToLive`, up to `maxResident`, and while a server has work in
 * progress.
 */
import { assert, it } from "@effect/vitest"
import { Duration, Effect, Layer, Logger, Schema } from "effect"
import { Backend, DgenServer, StateCodec, Tenant } from "effect-dgen"
import { ServerKeys } from "../../../src/internal/server/storage/layout/layout.ts"
import { loadFailureKey, recordLoadFailure } from "../../../src/internal/server/storage/state/loadFailure.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { run } from "../../../src/testing/Simulation.ts"

class Cell extends DgenServer.Service<Cell>()("Cell", {
  // The annotation keeps the state out of the header, so that each load shows as a range read.
  state: StateCodec.term(Schema.Int),
  hosted: true,
  messages: {
    Add: DgenServer.cast(),
    Work: DgenServer.cast(),
    AddTx: DgenServer.call({ success: Schema.Int, transactional: true })
  },
  actions: { Wait: Schema.Duration }
}) {}

const behaviour = Cell.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (_, state) => DgenServer.noReply(state + 1),
    AddTx: (_, state) => DgenServer.reply(state + 1, state + 1),
    Work: (_, state) => DgenServer.noReply(state + 1, [Cell.action("Wait", Duration.minutes(10))])
  }
})

/** Returns a backend that records the start key of each range read. */
const recordRangeReads = (reads: Array<string>) =>
  Effect.map(Backend.Backend, (backend) =>
    Backend.Backend.of({
      ...backend,
      begin: Effect.map(backend.begin, (driver) => ({
        readVersion: driver.readVersion,
        get: (key) => driver.get(key),
        getRange: (begin, end, options) => {
          reads.push(Buffer.from(begin).toString("hex"))
          return driver.getRange(begin, end, options)
        },
        commit: (request, accepted) => driver.commit(request, accepted),
        close: () => driver.close()
      }))
    }))

const makeTuid = (cell: number) => ["cell", cell]

/**
 * Sends one message per minute to the given cells. Returns how often the first cell's state was read from the store.
 */
const stateReads = (
  options: DgenServer.HostOptions,
  cells: ReadonlyArray<number>,
  tags: ReadonlyArray<"Add" | "AddTx" | "Work"> = []
) =>
  run({ seed: 1 }, () =>
    Effect.gen(function*() {
      const reads: Array<string> = []
      const backend = yield* recordRangeReads(reads)
      return yield* Effect.gen(function*() {
        const { prefix } = yield* CurrentTenant
        yield* Layer.build(Cell.layerHost(behaviour, options))
        const count = (cell: number) => {
          const { state } = new ServerKeys(prefix, makeTuid(cell), { name: "Cell", hosted: true })
          return reads.filter((read) => read.startsWith(Buffer.from(state).toString("hex"))).length
        }
        for (const [i, cell] of cells.entries()) {
          const client = yield* Cell.client({ tuid: makeTuid(cell) })
          const tag = tags[i] ?? "Add"
          if (tag === "AddTx") yield* Tenant.transact(behaviour.callTx("AddTx", undefined, { tuid: makeTuid(cell) }))
          else yield* client.cast(tag)
          yield* Effect.sleep("1 minute")
        }
        return count(cells[0]!)
      }).pipe(
        Effect.provide(Cell.layerActions({ Wait: (duration) => Effect.sleep(duration) })),
        Effect.provide(Tenant.layer(["cells"])),
        Effect.provideService(Backend.Backend, backend)
      )
    })).pipe(Effect.map(({ value }) => value), Effect.provide(Logger.layer([])))

it.live("a state stays cached while its server is used within idleTimeToLive", () =>
  Effect.map(stateReads({ idleTimeToLive: "2 minutes" }, [1, 1, 1, 1]), (reads) => assert.strictEqual(reads, 0)))

it.live("a state is read again after its server was idle for longer than idleTimeToLive", () =>
  Effect.map(stateReads({ idleTimeToLive: "30 seconds" }, [1, 1, 1, 1]), (reads) => assert.strictEqual(reads, 3)))

it.live("a host and callTx each use the state that the other has cached", () =>
  Effect.map(
    stateReads({ idleTimeToLive: "1 hour" }, [1, 1, 1, 1], ["AddTx", "Add", "AddTx", "Add"]),
    (reads) => assert.strictEqual(reads, 0)
  ))

it.live("a cached state is evicted when there are more than maxResident servers", () =>
  Effect.map(stateReads({ maxResident: 2 }, [1, 2, 3, 1, 2, 3, 1]), (reads) => assert.strictEqual(reads, 2)))

it.live("a state stays cached while an action of its server runs", () =>
  Effect.map(
    stateReads({ idleTimeToLive: "1 second", maxResident: 1 }, [1, 2, 3, 1], ["Work"]),
    (reads) => assert.strictEqual(reads, 0)
  ))

it.live("the least recently used state is evicted when the cached servers exceed maxCacheBytes", () =>
  Effect.gen(function*() {
    assert.strictEqual(yield* stateReads({ maxCacheBytes: 12_000 }, [1, 2, 3, 1, 2, 3, 1]), 2)
    assert.strictEqual(yield* stateReads({ maxCacheBytes: 12_000 }, [1, 2, 1, 3, 1, 2, 1]), 0)
  }))

it.live("with a maxCacheBytes of 0, a host reads the state for every message", () =>
  Effect.map(stateReads({ maxCacheBytes: 0 }, [1, 1, 1, 1]), (reads) => assert.strictEqual(reads, 3)))

it.live("a turn deletes the load failure of a state that callTx has cached", () =>
  run({ seed: 1 }, () =>
    Effect.gen(function*() {
      const tenant = yield* CurrentTenant
      const tuid = makeTuid(1)
      const keys = new ServerKeys(tenant.prefix, tuid, { name: "Cell", hosted: true })
      const readFailure = Tenant.transact(withAttempt((tx) => tx.get(loadFailureKey(keys))))
      const fail = recordLoadFailure({ keys, tenant }, { error: new Error("another version cannot load it") })
      yield* Tenant.transact(behaviour.callTx("AddTx", undefined, { tuid }))
      // The host deletes the first record when it starts, and from then on expects others.
      yield* Effect.all([fail, Layer.build(Cell.layerHost(behaviour)), Effect.sleep("1 second")])
      yield* fail
      assert.isDefined(yield* readFailure)
      yield* (yield* Cell.client({ tuid })).cast("Add")
      assert.isUndefined(yield* Effect.delay(readFailure, "1 second"))
    }).pipe(Effect.provide([Cell.layerActions({ Wait: () => Effect.void }), Tenant.layer(["cells"])]))))
