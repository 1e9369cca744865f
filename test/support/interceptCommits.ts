/** This module is separate from `commits.ts`, because child processes import it without vitest. */
import { Effect } from "effect"
import type { Backend, BackendError } from "effect-dgen"

type Service = Backend.Backend["Service"]

export type Commit = Effect.Effect<Uint8Array, BackendError.BackendError>

/** Runs in place of a commit. `commit` sends the request to the store, and `onPreCommit` reports it as visible. */
export type CommitHook = (request: Backend.CommitRequest, commit: Commit, onPreCommit: () => void) => Commit

interface InterceptOptions {
  /** Whether the hook also receives commits without writes. */
  readonly includesReadOnly?: boolean
  /** Whether the backend acts like one on a network: it reports no pre-commit, and a commit's result can be unknown. */
  readonly canLoseReplies?: boolean
}

/** Returns a backend that passes each commit with writes through `hook`. */
export const interceptCommits = (backend: Service, hook: CommitHook, options: InterceptOptions = {}): Service => ({
  ...backend,
  commitCanBeUnknown: options.canLoseReplies === true || backend.commitCanBeUnknown,
  begin: Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
    readVersion: Effect.suspend(() => driver.readVersion),
    get: (key) => driver.get(key),
    getRange: (...range) => driver.getRange(...range),
    commit: (request, onPreCommit) => {
      const send = () => driver.commit(request, options.canLoseReplies ? () => {} : onPreCommit)
      if (request.mutations.length === 0 && !options.includesReadOnly) return send()
      return Effect.suspend(() => hook(request, Effect.suspend(send), onPreCommit))
    },
    close: () => driver.close(),
    markUrgent: driver.markUrgent?.bind(driver),
    speculativeReads: driver.speculativeReads
  }))
})
