/** What a check finds, in words and for programs. */

/**
 * What kind of damage it is:
 *
 * - `unreadable`: damaged bytes;
 * - `chunks`: a part of something whose other parts are missing;
 * - `counter`: a counter that says something else than there is;
 * - `orphan`: a row whose owner is gone, such as the message of a lock that nobody holds;
 * - `missing`: a row that should be there, such as a server's place in the list of its definition;
 * - `unknown`: a key that the library does not write;
 * - `skipped`: no damage, but something that was too long to be looked at as a whole.
 *
 * @since 0.1.0
 * @category models
 */
export type FindingKind = "unreadable" | "chunks" | "counter" | "orphan" | "missing" | "unknown" | "skipped"

/**
 * Something that does not belong. `subject` is a server's address (`Cart ["ada"]`), the name of a definition, or the text of
 * a type of jobs.
 *
 * @since 0.1.0
 * @category models
 */
export interface Finding {
  readonly kind: FindingKind
  readonly scope: "server" | "definition" | "jobs" | "tenant"
  readonly subject: string
  readonly problem: string
}

/**
 * How far a check has come.
 *
 * @since 0.1.0
 * @category models
 */
export interface CheckProgress {
  readonly servers: number
  readonly definitions: number
  readonly jobs: number
}

/** Collects what is found of one subject; of very much damage the first findings tell enough. */
export class Findings {
  readonly all: Array<Finding> = []
  #remaining = MAX_FINDINGS
  readonly #scope: Finding["scope"]
  readonly #subject: string

  constructor(scope: Finding["scope"], subject: string) {
    this.#scope = scope
    this.#subject = subject
  }

  add(kind: FindingKind, problem: string): void {
    if (this.#remaining-- > 0) this.all.push({ kind, scope: this.#scope, subject: this.#subject, problem })
    else if (this.#remaining === -1) {
      this.all.push({ kind: "skipped", scope: this.#scope, subject: this.#subject, problem: "there is more of the kind" })
    }
  }
}

/** Findings of one subject, or of one page. */
const MAX_FINDINGS = 100
