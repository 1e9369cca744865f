// The buttons of an execution's page. Each appears only in a state that allows it, and its dialog says what it does to that state.
import type { RetryPreview } from "../../../queries/retry.ts"
import { type Named, titleOf } from "../../executionName.ts"
import { MutationButton } from "../../mutationButton.tsx"
import { navigate } from "../../route.ts"
import { withWarning } from "../../warning.tsx"
import { RetryButton } from "./retry.tsx"
import { changing, type ExecutionPage, isFinished } from "./shared.ts"

/** The buttons that can leave a request in effect, or undo it twice. */
const Repairs = ({ data, data: { canResume, canTerminate, problem } }: { readonly data: ExecutionPage }) => (
  <>
    {canResume && problem?.isExpired && (
      <MutationButton
        large
        tone="danger"
        verb="Resume with force"
        question={`Repeat the expired compensations of ${titleOf(data)}?`}
        {...changing(data, "Resumed", { operation: "workflows.resume", force: true })}
      >
        This repeats {problem.expiredActivities?.map((name) => `"${name}"`).join(", and ")}{" "}
        after more than twelve hours. The provider, such as your payment service, may have forgotten the idempotency
        keys, and could refund twice. So wait for the settleTime, which is five minutes by default, and until no refund
        is pending. Resume only if none of these compensations has taken effect. Judge a refund by the charge's status,
        and not by its key, because someone may have refunded by hand. Otherwise give up, and settle by hand. The steps
        are in docs/operations/workflow-repairs.md#resume-a-compensation-after-twelve-hours.
      </MutationButton>
    )}
    {problem?.failedFinalizers && (
      <MutationButton
        large
        tone="danger"
        verb="Give up"
        question={`Give up what has stopped ${titleOf(data)}?`}
        {...changing(data, "Gave up what had stopped", { operation: "workflows.giveUp" })}
      >
        This gives up{" "}
        {problem.failedFinalizers.join(", and ")}. What you give up is never tried again, and the execution goes on
        without it. If an activity has registered it, that activity runs again. This page then shows what you must
        settle by hand.
      </MutationButton>
    )}
    {canTerminate && (
      <MutationButton
        large
        tone="danger"
        verb="Terminate"
        question={`End ${titleOf(data)} without its compensations?`}
        {...changing(data, "Terminated", { operation: "workflows.terminate" })}
      >
        No further compensation or finalizer will run, even after a rollback. Its children get an ordinary interrupt,
        except those that a compensation has started. A function that has already succeeded keeps its result if the code
        can replay it. This page then shows what you must settle by hand.
      </MutationButton>
    )}
  </>
)

export const Actions = (
  { data, retry }: { readonly data: ExecutionPage; readonly retry: RetryPreview | undefined }
) => {
  const { workflow } = data
  const isUnsettled = data.unsettled !== undefined && data.unsettled.settledAt === undefined
  const isOpen = !isFinished(data)
  const resume = changing(data, "Resumed", { operation: "workflows.resume" })
  const hasOpenParent = !data.parents.every(isFinished)
  return (
    <>
      {retry && retry.verdict !== "impossible" && !retry.failedChild && <RetryButton verb="Retry" data={data} />}
      {data.canResume && !data.problem?.isExpired && (
        <MutationButton
          large
          verb="Resume"
          question={`Resume ${titleOf(data)}?`}
          {...resume}
          {...withWarning(resume.body)}
        >
          {isOpen
            ? "It will run now. A step without a recorded result runs again, such as one whose failure has stopped the execution. " +
              "The others do not, and a wait that is not over continues."
            : "It will run again. A step without a recorded result runs again, but the others do not."}
        </MutationButton>
      )}
      {isOpen && !data.isInterrupting && (
        <MutationButton
          large
          tone="danger"
          verb="Interrupt"
          question={`Interrupt ${titleOf(data)}?`}
          {...changing(data, "Requested an interrupt of", { operation: "workflows.interrupt" })}
        >
          Activities in progress will end normally, unless the workflow has an InterruptGrace. The execution will then
          interrupt its children in the same way, wait until they have ended, and run its compensations.
        </MutationButton>
      )}
      {isOpen && !data.isTerminated && !data.problem?.failedFinalizers && (
        <MutationButton
          large
          tone="danger"
          verb="Interrupt unsafely"
          question={`Interrupt ${titleOf(data)} and its activities?`}
          {...changing(data, "Requested an unsafe interrupt of", { operation: "workflows.interrupt", unsafe: true })}
        >
          Activities in progress will be interrupted, and what they have done will not be compensated. Only a
          compensable request is sent again, and then compensated. Children get an ordinary interrupt, so their
          activities continue until you interrupt each child unsafely too. The execution will wait for its children, and
          then run its compensations.
        </MutationButton>
      )}
      <Repairs data={data} />
      {(isOpen || !isUnsettled) && (
        <MutationButton
          large
          tone="danger"
          verb="Remove"
          question={`Remove ${titleOf(data)}?`}
          {...changing(data, "Removed", { operation: "workflows.remove", force: isOpen || hasOpenParent })}
          onSuccess={() => navigate("workflows", { workflow })}
        >
          {isOpen
            ? "It has not finished. It will be permanently deleted, and its compensations will not run. Its callers and " +
              "parents will get a defect. To run the compensations, interrupt it instead."
            : "It will be permanently deleted with its history. Executing the same payload will then start a new execution." +
              (hasOpenParent ? " A parent that has not received its result will get a defect." : "")} {isUnsettled &&
            "Settle it first, because the steps and keys that it has left to settle are deleted too. "}
          Its children keep their results. To repeat the execution's work, start it again from outside any job. A retry
          of the job that started it would repeat its idempotency keys, so a provider would not charge again. If a
          server started it with onEnd, start the work again through that server instead.
        </MutationButton>
      )}
    </>
  )
}

export const RemoveDamaged = ({ id, workflow }: Named) => (
  <MutationButton
    large
    tone="danger"
    verb="Remove"
    question={`Remove ${titleOf({ workflow, id })}?`}
    body={{ operation: "workflows.remove", workflow, id, force: true }}
    successText={`Removed ${titleOf({ workflow, id })}.`}
    onSuccess={() => navigate("workflows", { workflow })}
  >
    It will be permanently deleted with its history, and its compensations will not run.
  </MutationButton>
)
