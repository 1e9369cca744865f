/**
 * The results of `Admin.tenants.check`, which searches a tenant for damaged or inconsistent rows. A finding describes
 * one such fault. Their number is capped, so that one badly damaged server does not flood the report.
 */

/**
 * The kind of a finding:
 *
 * - `unreadable`: a key or a value cannot be decoded.
 * - `chunks`: a chunked value is incomplete.
 * - `counter`: a counter does not match the actual count.
 * - `orphan`: a row's owner no longer exists, such as a locked message that remains after its lock was released.
 * - `missing`: a required row is absent, such as a server's entry in its definition's server list.
 * - `unknown`: no damage, but a row of a table that this release does not know. A later release may have added it.
 * - `skipped`: no damage was found, but the subject was too large or too busy to be checked completely.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export type FindingKind = "unreadable" | "chunks" | "counter" | "orphan" | "missing" | "unknown" | "skipped"

/**
 * An inconsistency found by `Admin.tenants.check`. `subject` is a server's address (`Cart ["ada"]`), the name of a
 * definition, or a formatted job type.
 *
 * @stability unstable
 */
export interface Finding {
  readonly kind: FindingKind
  readonly scope: "server" | "definition" | "jobs" | "tenant"
  readonly subject: string
  readonly problem: string
}

/**
 * The progress of a consistency check.
 *
 * @stability unstable
 */
export interface CheckProgress {
  /** All rows so far. The check reads them before it begins with the servers. */
  readonly rows: number
  readonly servers: number
  readonly definitions: number
  readonly jobs: number
}

/** The result of checking one page. `next` is the start of the next page. */
export interface CheckPage {
  readonly findings: ReadonlyArray<Finding>
  /** What the page adds to the progress of the check. */
  readonly checked?: Partial<CheckProgress>
  /** The size of the page's rows, which limits the number of rows in the next page. */
  readonly bytes?: number
  readonly next: Uint8Array | undefined
}

/** Collects the findings for one subject. Each kind has its own limit, so that many orphans do not hide an unreadable row. */
export class Findings {
  readonly #kept: Array<Finding> = []
  readonly #counts = new Map<FindingKind, number>()
  readonly #scope: Finding["scope"]
  readonly #subject: string

  constructor(scope: Finding["scope"], subject: string) {
    this.#scope = scope
    this.#subject = subject
  }

  get all(): ReadonlyArray<Finding> {
    const omissions = [...this.#counts].filter(([, count]) => count > MAX_FINDINGS).map(([kind, count]) =>
      this.#make("skipped", `further findings of the kind ${kind} were omitted: ${count - MAX_FINDINGS}`)
    )
    return [...this.#kept, ...omissions]
  }

  add(kind: FindingKind, problem: string): void {
    const count = (this.#counts.get(kind) ?? 0) + 1
    this.#counts.set(kind, count)
    if (count <= MAX_FINDINGS) this.#kept.push(this.#make(kind, problem))
  }

  /** Reports a counter that differs from the number of `label` that were found, or `Infinity` if they were too many. */
  compareCount(label: string, stored: number | undefined, actual: number): void {
    if (actual === Infinity) this.add("skipped", `too many ${label} to count in one transaction`)
    else if ((stored ?? 0) !== actual) {
      this.add("counter", `the counter shows ${stored ?? 0} ${label}, but found ${actual}`)
    }
  }

  #make(kind: FindingKind, problem: string): Finding {
    return { kind, scope: this.#scope, subject: this.#subject, problem }
  }
}

/** Maximum number of findings of one kind per subject or page. */
const MAX_FINDINGS = 100
