/**
 * The idempotency key of an execution, which its workflow computes from the payload. The execution's id is a hash of
 * that key. The key itself is stored too, so that tools can find the execution by it.
 */
import * as Result from "effect/Result"
import type * as Workflow from "effect/workflow/Workflow"
import { hash } from "node:crypto"
import { prefixOf } from "../../base/diagnostics/sanitize.ts"
import { requirePlain } from "../../base/diagnostics/unresolved.ts"
import { hasSecret } from "../../base/redaction/deriveMask.ts"
import { describeHiddenError } from "../../base/redaction/quotedSecrets.ts"

/** Returns the id that `workflow.executionId` computes from an idempotency key, without waiting for a promise. */
export const computeExecutionId = (workflow: string, key: string): string =>
  hash("sha256", `${workflow.length}:${workflow}:${key}`, "hex").slice(0, 32)

/** Returns the idempotency key of a payload. All promises would have the same text, and so share one execution. */
export const keyOf = (workflow: Workflow.Any, payload: unknown): string => {
  const subject = `the idempotencyKey of the workflow "${workflow._tag}"`
  const key = Result.getOrThrowWith(
    Result.try(() => workflow.idempotencyKey(payload)),
    (thrown) =>
      hasSecret(workflow.payloadSchema) ? new Error(`${subject} threw: ${describeHiddenError(thrown)}`) : thrown
  )
  return `${requirePlain(subject, key)}`
}

/** Maximum length of an idempotency key that is stored whole, in UTF-16 code units. */
const MAX_KEY_LENGTH = 1_000

/** Returns the part of an idempotency key that is stored. */
export const startOfKey = (key: string): string => prefixOf(key, MAX_KEY_LENGTH).toWellFormed()

/** A long or ill-formed key is stored as its start and the execution's id, so a search for it has one exact match. */
export const toStoredKey = (workflow: string, key: string): string =>
  startOfKey(key) === key ? key : `${startOfKey(key)}…${computeExecutionId(workflow, key)}`
