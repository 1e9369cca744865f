/** Each fast path on and off, in the situation that it exists for (`docs/decisions/0077-fast-paths.md`). */
import { Client } from "pg"
import {
  type Benchmark,
  type Case,
  type Contender,
  type Delays,
  EFFECT_DGEN,
  type Environment
} from "../support/benchmark.ts"
import { startProcesses } from "../support/processes.ts"
import type { FleetSettings } from "./fleet.ts"
import { largeStore } from "./largeStore.ts"
import type { OldRowsSettings } from "./oldRows.ts"
import type { Patch } from "./patch.ts"
import type { Settings } from "./servers.ts"

interface FastPath {
  readonly title: string
  /** Switches it off. */
  readonly patch: Patch
  /** The module of the participant, and its settings. */
  readonly load: { readonly module: string; readonly processes: number; readonly [setting: string]: unknown }
  readonly delays?: Delays
  readonly holdsSnapshot?: boolean
  /** Whether it runs on a store that is larger than PostgreSQL's memory. The participant must then have `fill`. */
  readonly hasLargeStore?: boolean
  readonly warmUpSeconds?: number
}

const servers = (operation: Settings["operation"], { callers = 1, processes = 2 } = {}) => ({
  module: import.meta.resolve("./servers.ts"),
  operation,
  callers,
  processes
})

/** Four hosts have 16 callers each. */
const guests = (title: string, tag: FleetSettings["tag"]): FastPath => ({
  title,
  patch: { file: "server/api/route.ts", replacements: { "?.locks === false": "?.locks === null" } },
  load: { module: import.meta.resolve("./fleet.ts"), tag, callers: 16, processes: 4 },
  warmUpSeconds: 14
})

/** Two processes have 32 callers each. `replacements` switch the read off in `file`. */
const warmUpRead = (
  title: string,
  operation: OldRowsSettings["operation"],
  file: string,
  replacements: Patch["replacements"]
): FastPath => ({
  title,
  patch: { file, replacements },
  load: { module: import.meta.resolve("./oldRows.ts"), operation, callers: 32, processes: 2 },
  hasLargeStore: true,
  warmUpSeconds: 15
})

export const FAST_PATHS: Record<string, FastPath> = {
  speculate: {
    title: "Speculative reads",
    patch: { file: "store/transaction/reads/speculation.ts", replacements: { "tx.maySpeculate": "false" } },
    load: servers("counter"),
    delays: { slowSyncMillis: 0, delayMillis: 1 }
  },
  lookAhead: {
    title: "Look-ahead",
    patch: { file: "store/transaction/reads/lookAhead.ts", replacements: { "tx.keyspace.backend.isRemote": "false" } },
    load: servers("addJob", { callers: 32 })
  },
  drain: {
    title: "Wait for a draining queue",
    patch: { file: "server/core/direct/inlineCalls.ts", replacements: { ">= MANY_CALLS": ">= Infinity" } },
    load: servers("started", { callers: 32 })
  },
  guests: guests("Guests", "Add"),
  guestActions: guests("Guests, for calls that request an action", "Note"),
  scanHints: {
    title: "Scan hints",
    patch: { file: "backend/postgres/reads/scanHints.ts", replacements: { "usedHint || isSlow": "false" } },
    load: servers("queue"),
    holdsSnapshot: true,
    warmUpSeconds: 15
  },
  hotKeys: {
    title: "Hot keys",
    patch: {
      file: "backend/postgres/sql/hotValues.ts",
      replacements: { "const HOT_INDEX_ENTRIES =": "const HOT_INDEX_ENTRIES = 1e15 +" }
    },
    load: servers("counter"),
    holdsSnapshot: true,
    warmUpSeconds: 30
  },
  release: {
    title: "Early release of the lock",
    patch: { file: "backend/postgres/commits/groupCommit.ts", replacements: { ">= MIN_SLOW_FLUSHES": ">= Infinity" } },
    load: servers("counter", { processes: 4 }),
    delays: { slowSyncMillis: 2, delayMillis: 1 }
  },
  prefetch: {
    title: "Prefetching of jobs",
    patch: { file: "jobs/worker/handlerPool.ts", replacements: { "prefetchLimit(model, capacity.jobs())": "0" } },
    load: { module: import.meta.resolve("./backlog.ts"), processes: 1 }
  },
  eager: {
    title: "Eager starts",
    patch: { file: "workflows/worker/worker.ts", replacements: { "startsEagerly:": "startsEagerly: false &&" } },
    load: { module: import.meta.resolve("../workflows/effectDgen.ts"), callers: 1, processes: 2 }
  },
  hashMap: {
    title: "Walk of a HashMap's nodes",
    patch: { file: "server/state/hashMapDiff.ts", replacements: { "unsharedEntries(old, next)": "undefined" } },
    load: servers("map")
  },
  warmEvents: warmUpRead("Warm-up read of an event log", "cart", "server/core/instance/reads.ts", {
    "needsWarmUp(tx)": "false"
  }),
  warmIndex: warmUpRead("Warm-up reads of index entries", "index", "server/features/indexes/writer.ts", {
    "this.#tx.hasSet(this.#server.keys.header)) return read": "true) return read"
  }),
  warmRemoval: warmUpRead("Warm-up reads of a removal", "callBesideRemoval", "workflows/maintenance/cleaner.ts", {
    "neighbourKeys(tx, address))": "[])"
  })
}

/** Keeps PostgreSQL from removing dead rows, as a backup does. */
const holdSnapshot = async ({ cleanUp, url }: Environment) => {
  const client = cleanUp.adopt(new Client(url), (opened) => opened.end())
  await client.connect()
  await client.query("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
}

const toCase = ([id, fastPath]: [string, FastPath]): Case => {
  const { delays, hasLargeStore, holdsSnapshot, load, patch, title, warmUpSeconds = 4 } = fastPath
  const startLargeStore = hasLargeStore ? largeStore(load) : undefined
  const start = (module: string): Contender["start"] => async (given) => {
    const environment = await startLargeStore?.(given) ?? given
    if (holdsSnapshot) await holdSnapshot(environment)
    return startProcesses(environment, module, { ...load, patch }, load.processes)
  }
  const off = { id: "off", title: "Switched off", start: start(import.meta.resolve("./patch.ts")) }
  const on = { ...EFFECT_DGEN, start: start(load.module) }
  return { id, title, warmUpSeconds, fixedOptions: delays, contenders: [on, off] }
}

export const fastPaths: Benchmark = {
  about: "Each fast path, switched on and off",
  packages: [],
  hasSeparateCases: true,
  // In short turns, a change of the machine's speed affects both contenders alike.
  defaults: { rounds: 10, seconds: 1 },
  warmsUpOnce: true,
  cases: Object.entries(FAST_PATHS).map(toCase)
}
