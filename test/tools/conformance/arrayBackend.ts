/** A small third-party driver that uses only public exports. Each commit copies the store, so a snapshot is one array. */
import { Effect, Layer } from "effect"
import { Backend, BackendError, Tuple } from "effect-dgen"
import { Driver } from "effect-dgen/driver"

type Rows = ReadonlyArray<Backend.KeyValue>

export interface Store {
  rows: Rows
  /** The ranges that each commit wrote. The version of a commit is its position, from 1. */
  readonly commits: Array<ReadonlyArray<Backend.KeyRange>>
  readonly watches: Set<Backend.WatchRequest>
}

export const makeStore = (): Store => ({ rows: [], commits: [], watches: new Set() })

const rangeOf = (key: Uint8Array): Backend.KeyRange => ({ begin: key, end: Uint8Array.of(...key, 0) })

const position = (rows: Rows, key: Uint8Array): number => {
  const index = rows.findIndex((row) => Tuple.compareBytes(row.key, key) >= 0)
  return index < 0 ? rows.length : index
}

const valueOf = (rows: Rows, key: Uint8Array) => rows.find((row) => Tuple.equalsBytes(row.key, key))?.value

const written = (mutation: Driver.StampedMutation) => mutation.op === "clearRange" ? mutation : rangeOf(mutation.key)

const apply = (rows: Rows, mutation: Driver.StampedMutation): Rows => {
  const { begin, end } = written(mutation)
  const value = mutation.op === "add"
    ? Driver.add(valueOf(rows, mutation.key), mutation.operand)
    : mutation.op === "set"
    ? mutation.value
    : undefined
  const inserted = value === undefined ? [] : [{ key: new Uint8Array(begin), value: new Uint8Array(value) }]
  return [...rows.slice(0, position(rows, begin)), ...inserted, ...rows.slice(position(rows, end))]
}

const anyOverlap = (a: ReadonlyArray<Backend.KeyRange>, b: ReadonlyArray<Backend.KeyRange>) =>
  a.some((first) => b.some((second) => Driver.overlaps(first, second)))

const commit = (store: Store, readVersion: number, request: Backend.CommitRequest) => {
  const missed = store.commits.slice(readVersion).flat()
  const stamp = Driver.versionstamp(BigInt(store.commits.length + 1))
  if (request.mutations.length > 0 || request.writeConflicts.length > 0) {
    if (anyOverlap(request.readConflicts, missed)) {
      const reason = new BackendError.Conflict({ message: "another transaction wrote a key that this one read" })
      return Effect.fail(new BackendError.BackendError({ reason }))
    }
    const mutations = request.mutations.map((mutation) => Driver.stamp(mutation, stamp))
    store.rows = mutations.reduce(apply, store.rows)
    store.commits.push([...request.writeConflicts, ...mutations.map(written)])
    for (const watch of Array.from(store.watches)) {
      if (anyOverlap([rangeOf(watch.key)], mutations.map(written)) && store.watches.delete(watch)) watch.fire()
    }
  }
  for (const watch of request.watches) {
    if (anyOverlap([rangeOf(watch.key)], missed)) watch.fire()
    else store.watches.add(watch)
    watch.onCancel = () => void store.watches.delete(watch)
  }
  return Effect.succeed(stamp)
}

const begin = (store: Store): Backend.DriverTransaction => {
  let snapshot: { readonly rows: Rows; readonly version: number } | undefined
  const take = () => snapshot ??= { rows: store.rows, version: store.commits.length }
  return {
    readVersion: Effect.sync(() => BigInt(take().version)),
    get: (key) => Effect.sync(() => valueOf(take().rows, key)),
    getRange: (begin, end, { limit, reverse }) =>
      Effect.sync(() => {
        const { rows } = take()
        const found = rows.slice(position(rows, begin), position(rows, end))
        return (reverse ? found.toReversed() : found).slice(0, limit)
      }),
    commit: (request) => Effect.suspend(() => commit(store, take().version, request)),
    close: () => {}
  }
}

export const layer = (store: Store): Layer.Layer<Backend.Backend> =>
  Layer.sync(
    Backend.Backend,
    () =>
      Driver.make({ name: "array", isRemote: false, commitCanBeUnknown: false, begin: Effect.sync(() => begin(store)) })
  )
