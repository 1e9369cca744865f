/**
 * The endpoints behind the button "Retry" of an execution. The page offers a retry, and lets it be confirmed, only if it
 * would not be refused. It therefore needs the parts of a dry run, and not only its text.
 */
import * as Effect from "effect/Effect"
import { transact } from "../../../../Tenant.ts"
import type { Transaction } from "../../../../Transaction.ts"
import { publish, wordingOf } from "../../admin/display/publish.ts"
import * as Input from "../../admin/operation/input.ts"
import type { Failure } from "../../admin/operation/operation.ts"
import { type NamedAddress, resolveAndName } from "../../admin/workflows/list.ts"
import { workflowOperations } from "../../admin/workflows/operations.ts"
import { draftPlan, listStepNames } from "../../admin/workflows/retry.ts"
import { sayPlan } from "../../admin/workflows/retryPlan.ts"
import { badRequest, type Endpoint, query } from "../api/endpoint.ts"

export interface RetryPreview {
  /** What the retry would do, or why it is refused. */
  readonly text: string
  /** `refused` means that other options may help, and `impossible` that none can. */
  readonly verdict: "allowed" | "refused" | "impossible"
  /** The child that must be retried first. */
  readonly failedChild?: NamedAddress | undefined
}

export interface RetrySteps {
  /** The latest `MAX_STEPS` names, in their order. */
  readonly names: ReadonlyArray<string>
}

const MAX_STEPS = 2_000

type RetryInput = Parameters<typeof draftPlan>[0]

const preview = (input: RetryInput): Effect.Effect<RetryPreview, Failure, Transaction> =>
  draftPlan(input).pipe(
    Effect.flatMap(Effect.fnUntraced(function*(plan) {
      const isAllowed = plan.needsAccept.length === 0 && (input.force || plan.needsForce.length === 0)
      return publish({
        text: sayPlan(plan),
        verdict: isAllowed ? "allowed" : "refused",
        failedChild: plan.failedChild && (yield* resolveAndName(plan.failedChild))
      })
    })),
    Effect.catchTag("OperationRefused", (error) =>
      Effect.succeed(publish({
        text: wordingOf(error, "message"),
        verdict: error.reason === "status" || error.reason === "compensated" ? "impossible" : "refused"
      })))
  )

const withRetryInput = (path: string, read: (input: RetryInput) => Effect.Effect<object, Failure, Transaction>) =>
  query(path, (params) =>
    Effect.mapBoth(Input.decodeNamed(workflowOperations.retry, params), {
      onFailure: ({ message }) => badRequest(message),
      onSuccess: (input) => () => transact(read(input))
    }))

export const endpoints: ReadonlyArray<Endpoint> = [
  withRetryInput("retryPreview", preview),
  withRetryInput(
    "retrySteps",
    (input) => Effect.map(listStepNames(input), (names): RetrySteps => ({ names: names.slice(-MAX_STEPS) }))
  )
]
