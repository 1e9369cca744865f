/**
 * Limits the attempts that a guest, a process that is not the server's host, wastes on calls that need the host. Only a
 * call's handler shows whether it requests an ordinary action, and the guest must then discard its attempt and enqueue
 * the call. If the handler of a message does so several times in a row, its next calls are enqueued at once. Some are
 * still attempted, because the handler may stop requesting actions. A wrong guess affects only the cost.
 *
 * Owner: the tenant layer, which has one backoff for each message of a definition. A backoff for each server would
 * learn nothing if there are many servers.
 */
import { memoize } from "effect/Function"
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { ServerInstance } from "../core/instance/instance.ts"

/**
 * The number of calls that are skipped between two attempts, by the number of attempts in a row that have requested an
 * action. A successful attempt saves more than a discarded one costs, so an occasional action causes no skip.
 */
const SKIPPED_CALLS = [0, 0, 0, 1, 2, 4, 8, 16, 32]

class AttemptBackoff {
  #step = 0
  #skippedCalls = 0

  /** Counts a call, and returns whether it is enqueued without an attempt. */
  skipsNext(): boolean {
    this.#skippedCalls = this.#skippedCalls < SKIPPED_CALLS[this.#step]! ? this.#skippedCalls + 1 : 0
    return this.#skippedCalls > 0
  }

  recordAction(): void {
    this.#step = Math.min(this.#step + 1, SKIPPED_CALLS.length - 1)
  }

  reset(): void {
    this.#step = 0
  }
}

const backoffsOf = memoize((_tenant: TenantRuntime) => new WeakMap<object, AttemptBackoff>())

export const backoffOf = ({ definition, tenant }: ServerInstance, tag: string): AttemptBackoff =>
  getOrCreate(backoffsOf(tenant), definition.messages.get(tag)!, () => new AttemptBackoff())
