/**
 * A fake of the parts of the npm package `foundationdb` that the driver uses, backed by an in-memory store. It responds
 * asynchronously with FoundationDB's error codes, and tests can intercept reads and commits.
 */
import { Effect, Layer } from "effect"
import { Backend, type BackendError } from "effect-dgen"
import type { FdbModule, FdbTransaction, FdbWatch } from "../../../src/internal/backend/foundationdb/fdbModule.ts"
import { make } from "../../../src/internal/backend/foundationdb/layer.ts"
import { makeStore } from "../../../src/internal/backend/memory/memory.ts"
import * as Directory from "../../../src/internal/backend/shared/directory.ts"

export const fdbError = (code: number, message = "cluster error") => Object.assign(new Error(message), { code })

const codes: Partial<Record<BackendError.Reason["_tag"], number>> = {
  Conflict: 1020,
  TransactionTooOld: 1007,
  Closed: 1025
}

const runOnStore = <A>(effect: Effect.Effect<A, BackendError.BackendError>): Promise<A> =>
  Effect.runPromise(
    Effect.mapError(effect, (error) => fdbError(codes[error.reason._tag] ?? 4100, error.reason.message))
  )

export interface Fake {
  readonly fdb: FdbModule
  /** The names of the client calls of all transactions, in order. */
  readonly calls: Array<string>
  /** Intercepts each commit. */
  onCommit: (commit: () => Promise<void>) => Promise<void>
  /** Intercepts each read. */
  onRead: <A>(read: () => Promise<A>) => Promise<A>
  /** Receives the first key of each read. */
  onKeyRead: (key: Uint8Array) => void
  /** Like `advanceversion` in `fdbcli`. */
  readonly advanceVersion: (version: number) => void
  /** Lets one later transaction choose the current version as its read version, and read the data of that version. */
  readonly keepVersion: () => void
  /** Maximum number of rows in one batch of a range read. */
  rowsPerBatch: number
  /** Number of transactions that have asked to skip the throttling. */
  prioritized: number
  /** Number of connections that were opened, and closed. */
  opened: number
  closed: number
}

/** A directory layer that adds its writes and read conflicts to those of a transaction. It chooses the prefixes itself. */
const directoryWithin = (
  driver: Backend.DriverTransaction,
  writes: Array<Backend.Mutation>,
  reads: Array<Backend.KeyRange>
) =>
  Directory.make(Effect.sync(() => ({
    ...driver,
    get: (key) => {
      const own = writes.find((write) => write.op === "set" && Buffer.compare(write.key, key) === 0)
      return own?.op === "set" ? Effect.succeed(own.value) : driver.get(key)
    },
    commit: (request) => {
      writes.push(...request.mutations)
      reads.push(...request.readConflicts)
      return Effect.succeed(new Uint8Array(10))
    },
    close: () => {}
  })))

/** Creates an empty fake cluster. */
export const makeFake = (): Fake => {
  const store = makeStore()
  const { begin } = store.open()
  const keptVersions = new Map<bigint, Backend.DriverTransaction>()
  const directories = new WeakMap<FdbTransaction, Backend.Directory>()
  const openDirectory = (tx: FdbTransaction, path: ReadonlyArray<string>) =>
    runOnStore(directories.get(tx)!.open(path)).then((prefix) => ({ getSubspace: () => ({ prefix }) }))

  const transaction = (): FdbTransaction => {
    let driver = Effect.runSync(begin)
    // The memory store refuses a transaction whose first key is in a missing directory. A cluster does not.
    const start = Effect.suspend(() => driver.get(Uint8Array.of(0)))
    const directoryWrites: Array<Backend.Mutation> = []
    const mutations: Array<Backend.Mutation> = []
    const reads: Array<Backend.KeyRange> = []
    const watches: Array<Backend.WatchRequest> = []
    let hasStaleReadVersion = false
    let cancel: () => void = () => {}
    const untilCancelled = () => {
      const promise = new Promise<never>((_, reject) => {
        cancel = () => reject(fdbError(1025))
      })
      promise.catch(() => {})
      return promise
    }
    let cancelled = untilCancelled()
    /** Resolves the promise of `getVersionstamp`. */
    let stamp: (bytes: Uint8Array) => void = () => {}
    let rejectStamp: (cause: unknown) => void = () => {}
    const read = <A>(name: string, effect: () => Effect.Effect<A, BackendError.BackendError>) => {
      fake.calls.push(name)
      return Promise.race([cancelled, fake.onRead(() => runOnStore(Effect.andThen(start, effect)))])
    }
    /** Decodes the versionstamp's offset from the last four bytes of a key or operand. */
    const position = (bytes: Uint8Array) =>
      new DataView(bytes.buffer, bytes.byteOffset).getUint32(bytes.length - 4, true)
    const write = (mutation: Backend.Mutation) => {
      fake.calls.push(mutation.op)
      mutations.push(mutation)
    }
    const commit = () => {
      if (hasStaleReadVersion && reads.length > 0) return Promise.reject(fdbError(1007))
      const all = [...directoryWrites, ...mutations]
      const request = { mutations: all, readConflicts: reads, writeConflicts: Directory.writeConflictsOf(all), watches }
      return runOnStore(Effect.andThen(start, () => driver.commit(request, () => {}))).then(stamp)
    }
    const self: FdbTransaction = {
      // Non-snapshot reads would add conflict ranges, so the driver must not use them.
      get: () => Promise.reject(fdbError(4100, "unexpected non-snapshot read")),
      getRangeNative: () => Promise.reject(fdbError(4100, "unexpected non-snapshot read")),
      snapshot: () => ({
        ...self,
        get: (key) => {
          fake.onKeyRead(key)
          return read("get", () => driver.get(key)).then((value) => value && Buffer.from(value))
        },
        getRangeNative: (from, to, limit, _bytes, _mode, _part, reverse) => {
          const wanted = Math.min(fake.rowsPerBatch, limit === 0 ? Infinity : limit)
          fake.onKeyRead(from.key)
          return read("getRange", () => driver.getRange(from.key, to.key, { limit: wanted, reverse })).then((rows) => ({
            results: rows.map((row) => [Buffer.from(row.key), Buffer.from(row.value)] as const),
            more: rows.length === wanted
          }))
        }
      }),
      setOption: () => {
        fake.prioritized++
      },
      getReadVersion: () =>
        read("getReadVersion", () => driver.readVersion).then((version) => {
          const bytes = Buffer.alloc(8)
          bytes.writeBigUInt64BE(version)
          return bytes
        }),
      // The in-memory store reads at a past version only after `keepVersion`. Any other is too old, as it may be on a cluster.
      setReadVersion: (version) => {
        fake.calls.push("setReadVersion")
        const wanted = Buffer.from(version).readBigUInt64BE()
        if (keptVersions.has(wanted)) {
          driver.close()
          driver = keptVersions.get(wanted)!
          keptVersions.delete(wanted)
        }
        hasStaleReadVersion = wanted < Effect.runSync(driver.readVersion)
      },
      getVersionstamp: () => {
        const promise = new Promise<Uint8Array>((resolve, reject) => {
          stamp = resolve
          rejectStamp = reject
        })
        promise.catch(() => {})
        return { promise }
      },
      set: (key, value) => write({ op: "set", key, value }),
      clear: (key) => write({ op: "clear", key }),
      clearRange: (from, to) => write({ op: "clearRange", begin: from, end: to }),
      atomicOpNative: (type, key, operand) => {
        if (type === 1) write({ op: "add", key, operand })
        else if (type === 2) {
          write({ op: "versionstampedKey", key: key.slice(0, -4), position: position(key), value: operand })
        } else {
          write({ op: "versionstampedValue", key, value: operand.slice(0, -4), position: position(operand) })
        }
      },
      addReadConflictRange: (from, to) => {
        fake.calls.push("readConflict")
        // The real client drops the parts of a conflict range that earlier writes cover. The fake is stricter: it drops
        // every range that is added after a write.
        if (mutations.length === 0) reads.push({ begin: from, end: to })
      },
      watch: (key): FdbWatch => {
        fake.calls.push("watch")
        const request: Backend.WatchRequest = { key, fire: () => {}, fail: () => {}, onCancel: undefined }
        let end: () => void = () => {}
        const promise = new Promise<boolean>((resolve, reject) => {
          end = () => reject(fdbError(1101))
          watches.push(Object.assign(request, {
            fire: () => resolve(true),
            fail: (error: BackendError.BackendError) => reject(fdbError(codes[error.reason._tag] ?? 4100))
          }))
          cancelled.catch(reject)
        })
        promise.catch(() => {})
        return {
          promise,
          cancel: () => {
            fake.calls.push("cancelWatch")
            request.onCancel?.()
            end()
          }
        }
      },
      rawCommit: () => {
        fake.calls.push("commit")
        return fake.onCommit(commit).catch((cause) => {
          rejectStamp(fdbError(2020, "Transaction does not have a valid commit version"))
          throw cause
        })
      },
      rawCancel: () => {
        fake.calls.push("cancel")
        cancel()
        driver.close()
      },
      rawReset: () => {
        cancel()
        cancelled = untilCancelled()
        driver.close()
        driver = Effect.runSync(begin)
        for (const list of [directoryWrites, mutations, reads, watches]) list.length = 0
        hasStaleReadVersion = false
        directories.set(self, directoryWithin(driver, directoryWrites, reads))
      }
    }
    directories.set(self, directoryWithin(driver, directoryWrites, reads))
    return self
  }

  const fake: Fake = {
    calls: [],
    onCommit: (commit) => commit(),
    onRead: (read) => read(),
    onKeyRead: () => {},
    advanceVersion: (version) => store.advance(version),
    keepVersion: () => {
      const driver = Effect.runSync(begin)
      keptVersions.set(Effect.runSync(Effect.andThen(driver.get(Uint8Array.of(0)), driver.readVersion)), driver)
    },
    rowsPerBatch: 3,
    prioritized: 0,
    opened: 0,
    closed: 0,
    fdb: {
      setAPIVersion: () => {},
      configNetwork: () => {},
      open: () => {
        fake.opened++
        return { rawCreateTransaction: transaction, close: () => void fake.closed++ }
      },
      directory: {
        createOrOpen: openDirectory,
        removeIfExists: (tx, path) => runOnStore(directories.get(tx)!.remove(path)),
        exists: (tx, path) => runOnStore(directories.get(tx)!.exists!(path)),
        listAll: (tx, path) =>
          runOnStore(directories.get(tx)!.list!(path)).then((names) => names.map((name) => Buffer.from(name)))
      },
      DirectoryLayer: class {
        create = openDirectory
      },
      keySelector: {
        firstGreaterOrEqual: (key) => ({ key, orEqual: false, offset: 1, _isKeySelector: true })
      },
      MutationType: { Add: 1, SetVersionstampedKey: 2, SetVersionstampedValue: 3 },
      TransactionOptionCode: { PrioritySystemImmediate: 200 },
      StreamingMode: { WantAll: 0 }
    }
  }
  return fake
}

export const settings = {
  clusterFile: undefined,
  connectTimeoutMillis: 1_000,
  transactionTimeoutMillis: 1_000,
  maxWatches: 100
}

/** A backend layer on a fake cluster. */
export const fakeLayer = ({ fdb }: Pick<Fake, "fdb">) =>
  Layer.effect(Backend.Backend, make(settings, () => Promise.resolve(fdb)))
