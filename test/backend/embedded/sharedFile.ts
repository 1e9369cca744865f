/** A store on a map that behaves like a SQLite file, except that the test chooses the moment of each flush. */
import { Effect } from "effect"
import type { Backend } from "effect-dgen"
import type { ChangeSet } from "../../../src/internal/backend/embedded/changeSet.ts"
import { OptimisticStore } from "../../../src/internal/backend/embedded/optimisticStore.ts"
import { mergeWrites } from "../../../src/internal/backend/embedded/resolvedWrites.ts"
import { backendError } from "../../../src/internal/backend/shared/errors.ts"
import { bytes, clear, put, text } from "../../support/driver.ts"
import { applyAll, clearRange, type Rows, select } from "../../support/mapStore.ts"

/** So many rows between "b" and "c" that a store clears their range as a whole. */
export const MANY_ROWS: Rows = new Map(Array.from({ length: 130 }, (_, n) => [`b${100 + n}`, "x"]))

export class SharedFile {
  rows: Rows
  /** Runs before each read of the file, and can throw. */
  onRead = () => {}
  #version = 0
  readonly #unseen: Array<ChangeSet> = []

  readonly store = new OptimisticStore({
    base: {
      get: (key) => {
        this.onRead()
        return this.rows.has(key) ? bytes(this.rows.get(key)!) : undefined
      },
      range: (begin, end, limit, direction) => {
        this.onRead()
        return select(this.rows, begin, end, limit, direction === "reverse").map(([key, value]) => [key, bytes(value)])
      }
    },
    shared: {
      checkExternal: () => {
        this.onRead()
        return this.#takeUnseen()
      },
      hasSnapshot: () => this.#unseen.length === 0,
      awaitDurable: () => undefined,
      onWatchingChange: () => {}
    },
    version: 0,
    onPreCommit: () => {}
  })

  constructor(rows: Rows = new Map()) {
    this.rows = rows
  }

  begin(): Backend.DriverTransaction {
    return Effect.runSync(this.store.open().begin)
  }

  /** Commits as another process. */
  commitExternally(mutation: Backend.Mutation): void {
    this.rows = applyAll(this.rows, [mutation])
    this.#version++
    this.#unseen.push(
      mutation.op === "clearRange"
        ? { keys: [], ranges: [{ begin: text(mutation.begin)!, end: text(mutation.end)! }] }
        : { keys: [text(mutation.key)!], ranges: [] }
    )
  }

  flush(): void {
    const { store } = this
    if (store.pending.length === 0) return
    const external = this.#takeUnseen()
    const afterRebase = external && store.rebase(external)
    if (store.pending.length > 0) {
      const { clears, writes } = mergeWrites(store.pending.map(({ writeSet }) => writeSet))
      store.retainOldVersions()
      this.rows = applyAll(this.rows, [
        ...clears.map(({ begin, end }) => clearRange(begin, end)),
        ...Array.from(writes, ([key, value]) => value === undefined ? clear(key) : put(key, text(value)!))
      ])
      this.#version = store.version
      const commits = store.markApplied()
      store.snapshots.resumeReads()
      for (const commit of commits) commit.done(undefined)
    }
    afterRebase?.()
  }

  failFlush(): void {
    if (this.store.pending.length > 0) this.store.failPending(backendError("DiskFull", "injected by a test"))
  }

  #takeUnseen() {
    const changes = this.#unseen.splice(0)
    return changes.length === 0 ? undefined : { changes, version: this.#version, isRewind: false }
  }
}
