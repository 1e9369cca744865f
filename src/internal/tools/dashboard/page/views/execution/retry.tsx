// The buttons that retry failed or stopped workflow executions. A retry repeats steps that have side effects, so its
// dialog shows a dry run, and cannot be confirmed unless that allows the retry.
import { useEffect, useState } from "preact/hooks"
import type { RetryPreview, RetrySteps } from "../../../queries/retry.ts"
import { AdminText, listStepsToAccept, withKeysOf, type Words, wordsOf } from "../../adminText.tsx"
import { mutate, queryPath, read, usePolled } from "../../api.ts"
import { type Named, titleOf } from "../../executionName.ts"
import { MutationButton } from "../../mutationButton.tsx"
import { changing, type ExecutionPage } from "./shared.ts"

/** Time after the last keystroke at which the dry run is repeated, in milliseconds. */
const TYPING_MILLIS = 300

/** A preview reads the whole history, so it is polled less often than the execution. */
const PREVIEW_POLL_MILLIS = 10_000

const VISIBLE_STEPS = 6

const WHAT_RUNS_AGAIN =
  "The step and everything after it will run again. Earlier steps, signals and the results of children are kept."

type Choice = { readonly from: string | undefined; readonly accept: string | undefined; readonly force: boolean }

interface DryRun {
  readonly text: Words
  /** The fields of the retry that `text` describes. It is `undefined` if that retry would be refused. */
  readonly fields: object | undefined
}

type RunDry = (choice: Choice, signal: AbortSignal, onProgress: (text: string) => void) => Promise<DryRun>

/** Returns what a retry with the default options would do. It is read again whenever the execution's state changes. */
export const useRetryPreview = (data: ExecutionPage | undefined): RetryPreview | undefined => {
  const path = data?.status === "failed" || data?.status === "stopped"
    ? queryPath("retryPreview", { workflow: data.workflow, id: data.id, fingerprint: data.fingerprint })
    : undefined
  return usePolled<RetryPreview>(path, PREVIEW_POLL_MILLIS).data
}

/** Lists the steps of an execution in their order. A text that is not the name of a step narrows the list. */
const StepList = ({ execution: { id, workflow }, from, onSelect }: {
  readonly execution: Named
  readonly from: string
  readonly onSelect: (name: string) => void
}) => {
  const { names = [] } = usePolled<RetrySteps>(queryPath("retrySteps", { workflow, id }), PREVIEW_POLL_MILLIS).data ??
    {}
  const matches = names.filter((name) => name.includes(from))
  const shown = names.includes(from) || matches.length === 0 ? names : matches
  return (
    <select
      class="mono step-list"
      aria-label="Steps"
      size={Math.min(VISIBLE_STEPS, Math.max(2, names.length + 1))}
      value={from}
      onChange={({ currentTarget }) => onSelect(currentTarget.value)}
    >
      <option value="">The step that has failed</option>
      {shown.map((name) => <option key={name} value={name}>{name}</option>)}
    </select>
  )
}

const RetryForm = ({ execution, runDry, set }: {
  /** The execution whose steps are listed. */
  readonly execution: Named | undefined
  readonly runDry: RunDry
  readonly set: (fields: object | undefined) => void
}) => {
  const [from, setFrom] = useState("")
  const [accepted, setAccepted] = useState<ReadonlyArray<string>>([])
  // A dry run no longer names a step that is accepted, but its checkbox must stay.
  const [offered, setOffered] = useState<ReadonlyArray<string>>([])
  const [force, setForce] = useState(false)
  const [dryRun, setDryRun] = useState<DryRun>()
  const [progress, setProgress] = useState("")
  useEffect(() => {
    // The dry run of many executions takes long, and ends with its request.
    const controller = new AbortController()
    const choice = {
      from: from || undefined,
      accept: accepted.length === 0 ? undefined : JSON.stringify(accepted),
      force
    }
    const show = (result: DryRun) => {
      if (controller.signal.aborted) return
      setDryRun(result)
      setOffered((names) => [...new Set([...names, ...listStepsToAccept(result.text)])])
      set(result.fields)
    }
    const run = () =>
      runDry(choice, controller.signal, setProgress)
        .then(show, ({ message }: Error) => show({ text: message, fields: undefined }))
    const timer = setTimeout(run, from === "" ? 0 : TYPING_MILLIS)
    return () => {
      controller.abort()
      clearTimeout(timer)
    }
  }, [from, accepted, force])
  const change = (update: () => void) => {
    set(undefined)
    setDryRun(undefined)
    setProgress("")
    update()
  }
  const changeFrom = (value: string) => {
    if (value !== from) change(() => setFrom(value))
  }
  const isRefused = dryRun !== undefined && dryRun.fields === undefined
  return (
    <div class="fields">
      <label>
        <span>From the step</span>
        <input
          type="text"
          class="mono"
          data-first=""
          placeholder="The step that has failed"
          spellcheck={false}
          value={from}
          onInput={({ currentTarget }) => changeFrom(currentTarget.value)}
        />
      </label>
      {execution && <StepList execution={execution} from={from} onSelect={changeFrom} />}
      {offered.length > 0 && (
        <fieldset>
          <legend>Accept these steps, which began after the failure, if they have undone nothing</legend>
          {offered.map((name) => (
            <label key={name} class="check">
              <input
                type="checkbox"
                checked={accepted.includes(name)}
                onChange={({ currentTarget: { checked } }) =>
                  change(() => setAccepted(checked ? [...accepted, name] : accepted.filter((other) => other !== name)))}
              />
              <span class="mono">{name}</span>
            </label>
          ))}
        </fieldset>
      )}
      <label class="check">
        <input type="checkbox" onChange={({ currentTarget: { checked } }) => change(() => setForce(checked))} />
        <span>
          Force, even if that repeats a committed transaction, discards a request without an answer, or keeps an
          unfinished, failed or interrupted child
        </span>
      </label>
      <p class={isRefused ? "dry-run problem" : "dry-run"} role="status" aria-label="Dry run" tabIndex={0}>
        {dryRun === undefined
          ? `Finding what would be repeated …\n${progress}`
          : <AdminText text={dryRun.text} />}
      </p>
    </div>
  )
}

export const RetryButton = ({ data, small = false, verb }: {
  readonly data: ExecutionPage
  readonly verb: string
  readonly small?: boolean
}) => {
  const runDry: RunDry = async (choice, signal) => {
    const path = queryPath("retryPreview", { workflow: data.workflow, id: data.id, ...choice })
    const preview = await read<RetryPreview>(path, signal)
    const text = withKeysOf([data, preview.failedChild], wordsOf(preview, "text"))
    return { text, fields: preview.verdict === "allowed" ? choice : undefined }
  }
  return (
    <MutationButton
      large={!small}
      verb={verb}
      question={`Retry ${titleOf(data)}?`}
      {...changing(data, "Retried", { operation: "workflows.retry" })}
      form={(set) => <RetryForm execution={data} runDry={runDry} set={set} />}
    >
      {WHAT_RUNS_AGAIN}
    </MutationButton>
  )
}

export const RetryAllButton = ({ listed, selection }: {
  readonly selection: Readonly<Record<"startedAfter" | "startedBefore", string | undefined>> & { workflow: string }
  /** The executions on the page. The dialog lists the steps of the first. */
  readonly listed: ReadonlyArray<Named>
}) => {
  const { startedAfter, startedBefore, workflow } = selection
  const body = { operation: "workflows.retryAll", workflow, startedAfter, startedBefore } as const
  // The retry leaves out the executions that fail after its dry run has begun.
  const runDry: RunDry = async (choice, signal, onProgress) => {
    // With `dryRun`, the warning counts nothing, and only returns the time.
    const fields = { ...choice, ...(await mutate({ ...body, dryRun: true, warn: true }, undefined, signal)).pinned }
    const { details = "", summary = "" } = await mutate({ ...body, ...fields, dryRun: true }, onProgress, signal)
    return { text: withKeysOf(listed, [summary, "\n", details].flat()), fields }
  }
  return (
    <MutationButton
      large
      verb="Retry all"
      question={`Retry the failed executions of ${workflow}?`}
      body={body}
      reportPrefix={`${workflow}: `}
      executions={listed}
      form={(set) => <RetryForm execution={listed[0]} runDry={runDry} set={set} />}
    >
      {(startedAfter ?? startedBefore) !== undefined && "Only those that started in the selected times are retried. "}
      {WHAT_RUNS_AGAIN}
    </MutationButton>
  )
}
