/** Bugs that the generated scenario must catch. Each replaces the only occurrence of a text in a file of `src/internal`. */
import type { Patch } from "../../../support/patches.ts"
import type { Feature } from "./plan.ts"

export interface PlantedBug extends Patch {
  readonly name: string
  /** Seeds that have caught the bug. They run first. */
  readonly seeds: ReadonlyArray<number>
  /** If none of them still does, a search runs the seeds with a definition that has these features. */
  readonly features: ReadonlyArray<Feature>
  /** The problem that the bug must cause. */
  readonly problem: RegExp
}

export const PLANTED_BUGS: ReadonlyArray<PlantedBug> = [
  {
    name: "a timer ignores its id, so nothing replaces or cancels it",
    file: "server/storage/timers/set.ts",
    text: "spec.id ?? identity",
    replacement: "identity",
    seeds: [315, 1111],
    features: ["timers"],
    problem: /happened twice, or although it was not due|cancelling the timer/
  },
  {
    name: "an idempotency record is ignored",
    file: "server/core/pipeline/deduplicate.ts",
    text: "IdempotencyRecords.isLive(record, tx.timeMillis, input.sentMillis)",
    replacement: "false",
    seeds: [928, 101],
    features: ["idempotency keys"],
    problem: /happened twice/
  },
  {
    name: "an index keeps the entry of a former key",
    file: "server/features/indexes/storage.ts",
    text: "this.#tx.clear(this.entryKey(key))",
    replacement: "",
    seeds: [797, 1594],
    features: ["indexes"],
    problem: /the index has/
  },
  {
    name: "a termination does not mark the event log, which therefore never disappears",
    file: "server/core/pipeline/terminate.ts",
    text: "if (events !== undefined)",
    replacement: "if (false)",
    seeds: [1344, 1163],
    features: ["events"],
    problem: /"log".* is left over/
  },
  {
    name: "the history records only the last message of a batch",
    file: "server/core/pipeline/history.ts",
    text: "applied.flatMap(",
    replacement: "applied.slice(-1).flatMap(",
    seeds: [1759, 628],
    features: ["history"],
    problem: /has the history/
  },
  {
    name: "the newest durable action of an outbox runs first",
    file: "server/features/outbox/storage.ts",
    text: "{ within: [tuid], limit: 1 }",
    replacement: "{ within: [tuid], limit: 1, reverse: true }",
    seeds: [1077, 280],
    features: ["durable actions"],
    problem: /ran in the order/
  },
  {
    name: "a dead job sends no continuation",
    file: "jobs/storage/continuations.ts",
    text: `if (state === "dead" && !isCancelled) return`,
    replacement: `if (state === "dead") return Effect.void\nif (false)`,
    seeds: [124, 783],
    features: ["continuations", "jobs"],
    problem: /"dead .*" arrived/
  },
  {
    name: "callTx ignores the lock of its callee",
    file: "server/extensions/transactional/callTx.ts",
    text: "if (header?.lock !== undefined)",
    replacement: "if (false)",
    seeds: [579, 1194],
    features: ["callTx", "locks"],
    problem: /without holding its lock/
  },
  {
    name: "a lock that ends without an outcome loses its message",
    file: "server/core/deadLetters/requeue.ts",
    text: "if (error === undefined || fate !== \"deadLetter\") {",
    replacement: "if (error === undefined || fate !== \"deadLetter\") {\nreturn Effect.undefined",
    seeds: [227, 429],
    features: ["locks"],
    problem: /was lost/
  },
  {
    name: "removing an expired workflow execution leaves its rows",
    file: "workflows/storage/stateMachine.ts",
    text: "export const clearRows = ",
    replacement: "export const clearRows = () => {}\nconst unused = ",
    seeds: [176, 196],
    features: ["workflows"],
    problem: /"f".* is left over/
  },
  {
    name: "a subscription keeps the first state that it has loaded",
    file: "server/extensions/changes/changes.ts",
    text: "if (header.version === previous?.version)",
    replacement: "if (previous?.value !== undefined)",
    seeds: [1572, 24],
    features: ["subscriptions"],
    problem: /showed its subscriber/
  },
  {
    name: "a purge leaves the durable actions of its server",
    file: "server/api/purge.ts",
    text: "purgeOutbox(tx, name, jobScopes, keys.tuid, tx.pageSize(limit))",
    replacement: "Effect.succeed(true)",
    seeds: [13],
    features: ["durable actions", "continuations"],
    problem: /after its server was purged/
  },
  {
    name: "a handler's work gets its identity from the transaction, so a restore changes it",
    file: "store/transaction/operations/identities.ts",
    text: "identitiesOf(tx).next(creation)",
    replacement: `new IdentitySource(tx.transactionId, identitiesOf(tx).next(creation)).next(creation)`,
    seeds: [266],
    features: ["durable actions", "timers"],
    problem: /was charged 2 times/
  },
  {
    name: "a job's identity depends only on its message, so the jobs of one handler share a key",
    file: "base/encoding/identity.ts",
    text: "return nthIdentity(first, this.add(first, 1))",
    replacement:
      `return creation.subject[0] === "job" ? deriveIdentity(this.cause) : nthIdentity(first, this.add(first, 1))`,
    seeds: [3],
    features: ["jobs"],
    problem: /was not charged, because/
  },
  {
    name: "the idempotency key of a dead letter still counts as queued",
    file: "server/core/deadLetters/attempts.ts",
    text: "server.keys.onRemove(tx, message)",
    replacement: "",
    seeds: [1757],
    features: ["idempotency keys"],
    problem: /is listed as queued/
  }
]
