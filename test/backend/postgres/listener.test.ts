/** How the listener and the watches notice that notifications stop, on a simulated connection and clock. */
import { assert, describe, it } from "@effect/vitest"
import { afterEach, beforeEach, vi } from "vitest"
import type { Connection, Statement } from "../../../src/internal/backend/postgres/connections/connection.ts"
import { NotificationListener } from "../../../src/internal/backend/postgres/notifications/listener.ts"
import { WatchRegistry } from "../../../src/internal/backend/postgres/notifications/watches.ts"
import { SummaryCodec } from "../../../src/internal/backend/postgres/notifications/writeSummary.ts"
import * as Tuple from "../../../src/Tuple.ts"

const TENANTS = 50

it("another backend layer decodes a series of write summaries, and no two are encrypted alike", () => {
  const [writer, reader] = [new SummaryCodec("store"), new SummaryCodec("store")]
  const texts = new Set<string>()
  for (let n = 0; n < 300; n++) {
    const keyHashes = Array.from({ length: n % 50 === 0 ? 2_000 : n % 7 }, (_, index) => -index - 1)
    const summary = { keyHashes, ranges: [["a", "b"] as const] }
    const text = writer.encode(summary)
    assert.deepStrictEqual(reader.decode(text), summary)
    texts.add(text.slice(22))
  }
  assert.strictEqual(texts.size, 300)
})

/** Starts a layer's listener and watches on a store in which all tenants have the same version. */
const start = (deliversProbes = true) => {
  const store = { version: 1n, deliversProbes, queries: 0, warnings: 0, connections: 0, isSilent: false }
  let deliver: (message: { readonly payload: string }) => void = () => {}
  const respond = async (statements: ReadonlyArray<Statement>) => {
    store.queries++
    const probe = statements.find(({ text }) => text.includes("pg_notify"))?.values[1]
    if (typeof probe === "string" && store.deliversProbes) deliver({ payload: probe })
    return Array.from({ length: TENANTS }, () => [String(store.version)])
  }
  const open = async () => {
    store.connections++
    store.isSilent = false
    let onLost = () => {}
    const execute = (statements: ReadonlyArray<Statement>) =>
      store.isSilent ? new Promise(() => {}) : respond(statements)
    const connection = {
      isLost: false,
      execute,
      query: () => execute([]),
      onNotification: (listener: typeof deliver) => deliver = listener,
      onLost: (listener: () => void) => onLost = listener,
      destroy: () => {
        connection.isLost = true
        onLost()
      }
    }
    return connection as unknown as Connection
  }
  const listener: NotificationListener = new NotificationListener("store", {
    open,
    execute: (statement) => respond([statement]),
    summaries: new SummaryCodec("store"),
    watches: () => registry,
    onNotification: () => {},
    log: { warn: () => void store.warnings++ }
  })
  const registry: WatchRegistry = new WatchRegistry({
    schema: "store",
    execute: respond,
    listener,
    readChanges: async (_, since) => ({
      newestVersion: store.version,
      events: since === store.version ? [] : undefined
    })
  })
  /** Arms a watch in each tenant, commits without a notification, and returns the milliseconds until all have fired. */
  const timeToNotice = async () => {
    const fire = vi.fn<() => void>()
    watchAll(fire)
    await vi.advanceTimersByTimeAsync(0)
    store.version++
    const startMillis = Date.now()
    while (fire.mock.calls.length < TENANTS && Date.now() - startMillis < 60_000) await vi.advanceTimersByTimeAsync(50)
    return Date.now() - startMillis
  }
  const watchAll = (fire = () => {}) => {
    for (let tenant = 1; tenant <= TENANTS; tenant++) {
      registry.arm({ key: Tuple.pack([tenant, "key"]), fire, fail: () => {}, onCancel: undefined }, store.version)
    }
  }
  /** Returns the number of queries in the next minute. */
  const queriesPerMinute = async () => {
    const before = store.queries
    await vi.advanceTimersByTimeAsync(60_000)
    return store.queries - before
  }
  watchAll()
  return { store, registry, watchAll, timeToNotice, queriesPerMinute }
}

describe("the PostgreSQL listener", () => {
  beforeEach(() => void vi.useFakeTimers())
  afterEach(() => void vi.useRealTimers())

  it("an idle listener sends one query every two seconds for all its tenants", async () => {
    const { queriesPerMinute, store } = start()
    await vi.advanceTimersByTimeAsync(100)
    assert.strictEqual(await queriesPerMinute(), 30)
    assert.deepInclude(store, { warnings: 0, connections: 1 })
  })

  it("a commit whose notification was never sent fires its watches within two seconds", async () => {
    const { store, timeToNotice } = start()
    await vi.advanceTimersByTimeAsync(100)
    assert.isAtMost(await timeToNotice(), 2_000)
    await vi.advanceTimersByTimeAsync(10_000)
    assert.deepInclude(store, { warnings: 0, connections: 1 })
  })

  it("a silent listening connection delays a watch by less than three seconds, and is replaced with one warning", async () => {
    const { store, timeToNotice } = start()
    await vi.advanceTimersByTimeAsync(100)
    store.isSilent = true
    assert.isBelow(await timeToNotice(), 3_000)
    await vi.advanceTimersByTimeAsync(2_000)
    assert.deepInclude(store, { warnings: 1, connections: 2 })
  })

  for (const hasWorked of [false, true]) {
    it(`a connection that ${hasWorked ? "stops delivering" : "never delivers"} notifications is polled for with one warning, until it delivers them`, async () => {
      const { queriesPerMinute, store, timeToNotice, watchAll } = start(hasWorked)
      await vi.advanceTimersByTimeAsync(100)
      store.deliversProbes = false
      assert.isAtMost(await timeToNotice(), 2_000)
      await vi.advanceTimersByTimeAsync(500)
      assert.isAtMost(await timeToNotice(), 300)
      watchAll()
      assert.isBelow(await queriesPerMinute(), 280)
      assert.strictEqual(store.warnings, 1)
      store.deliversProbes = true
      await vi.advanceTimersByTimeAsync(10_000)
      assert.isAtMost(await queriesPerMinute(), 30)
    })
  }

  it("the listener forgets a tenant that has had no watch for some time", async () => {
    const { registry, timeToNotice } = start()
    const partition = Buffer.from(Tuple.pack([1])).toString("latin1")
    await timeToNotice()
    assert.isDefined(registry.of(partition))
    await vi.advanceTimersByTimeAsync(15_000)
    assert.isUndefined(registry.of(partition))
    assert.isAtMost(await timeToNotice(), 2_000)
  })
})
