// The confirmation dialog that precedes every mutation, and the toasts that report its progress and result. The dialog
// is a native modal `<dialog>`, which traps the keyboard focus and cancels on Escape.
import type { ComponentChildren } from "preact"
import { useLayoutEffect, useRef, useState } from "preact/hooks"
import { AdminText, withKeysOf, type Words } from "./adminText.tsx"
import { mutate, refreshQueries, RequestFailed } from "./api.ts"
import { Button } from "./components.tsx"
import type { Named } from "./executionName.ts"
import { keepDetails } from "./notice.tsx"
import { readRoute } from "./route.ts"
import { createSignal } from "./signal.ts"

export interface Confirmation {
  readonly title: string
  readonly text: ComponentChildren
  /** The label of the confirm button. */
  readonly confirmLabel: string
  readonly danger?: boolean
  /** The request body. The form's fields are merged into it. */
  readonly body: object
  /**
   * Renders further fields. The dialog can be confirmed once the form has passed them to `set`, and until it passes
   * `undefined`.
   */
  readonly form?: ((set: (fields: object | undefined) => void) => ComponentChildren) | undefined
  /** Replaces the server's report in the toast, if the page itself shows the result. */
  readonly successText?: string | undefined
  /** Precedes the server's report, if that does not name its object. */
  readonly reportPrefix?: string | undefined
  /** The executions that the server's report or refusal can name. */
  readonly executions?: ReadonlyArray<Named> | undefined
  /** What to say instead of the server's refusal of an option, by the option's name. */
  readonly refusals?: ReadonlyMap<string, string> | undefined
  /** Sends the request. Default: `mutate`. */
  readonly send?: typeof mutate | undefined
  /** Default: refreshes every query on the page. */
  readonly onSuccess?: (() => void) | undefined
}

/** The open dialog. Each opening gets a new id, so that the component's state is reset. */
const openDialog = createSignal<{ readonly confirmation: Confirmation; readonly id: number } | undefined>(undefined)
let lastDialogId = 0

interface ToastState {
  readonly text: Words
  /** The question of a slow mutation. Its user may have looked away, so its toast stays until it is closed. */
  readonly title?: string | undefined
  readonly phase: "running" | "succeeded" | "failed"
}

/** The toast of each mutation. */
const toasts = createSignal<ReadonlyMap<symbol, ToastState>>(new Map())

/** Opens a confirmation dialog, and sends the mutation if the user confirms. */
export const confirmMutation = (confirmation: Confirmation): void => {
  lastDialogId++
  openDialog.set({ confirmation, id: lastDialogId })
}

// A dialog that stayed over the next page would seem to be about that page's object. The browser's Back can also restore a
// page that was left for another address.
for (const navigation of ["hashchange", "pagehide"]) addEventListener(navigation, () => openDialog.set(undefined))

const TOAST_MILLIS = 8_000

const closeToast = (id: symbol): void => toasts.set(new Map([...toasts.get()].filter(([other]) => other !== id)))

/** Replaces the mutation's earlier toast, and the results of other mutations that need not stay. */
const showToast = (id: symbol, toast: ToastState): void => {
  toasts.set(new Map([...toasts.get()].filter(([, { title }]) => title !== undefined)).set(id, toast))
  if (toast.title === undefined) setTimeout(() => closeToast(id), TOAST_MILLIS)
}

const describeFailure = (cause: unknown, { executions = [], refusals }: Confirmation): Words => {
  if (!(cause instanceof RequestFailed)) return String(cause)
  if (cause.answer === undefined) return `${cause.message} The change may still be made: see the audit trail.`
  return refusals?.get(cause.answer.refusal?.option ?? "") ?? withKeysOf(executions, cause.words)
}

/** Renders the open dialog, if any. */
export const ConfirmDialog = () => {
  const open = openDialog.use()
  return open === undefined ? null : <Dialog key={open.id} confirmation={open.confirmation} />
}

const Dialog = ({ confirmation }: { readonly confirmation: Confirmation }) => {
  const dialog = useRef<HTMLDialogElement>(null)
  const [fields, setFields] = useState<object | undefined>(confirmation.form === undefined ? {} : undefined)
  const [isBusy, setBusy] = useState(false)
  const [problem, setProblem] = useState<Words>("")
  useLayoutEffect(() => {
    dialog.current?.showModal()
    // Focus the form's first field, or else the Cancel button.
    dialog.current?.querySelector<HTMLElement>("[data-first]")?.focus()
  }, [])
  const close = () => {
    dialog.current?.close()
    // The browser can fire `close` after the next dialog has already opened.
    if (openDialog.get()?.confirmation === confirmation) openDialog.set(undefined)
  }
  const changeFields = (changed: object | undefined) => {
    setFields(changed)
    // A refusal was about the earlier fields.
    setProblem("")
  }
  const submit = async (event: Event) => {
    event.preventDefault()
    if (fields === undefined || isBusy) return
    setBusy(true)
    const id = Symbol()
    const { href } = location
    const route = readRoute()
    let title: string | undefined
    const showProgress = (text: string) => {
      title = confirmation.title
      close()
      showToast(id, { title, text, phase: "running" })
    }
    try {
      const { body, send = mutate } = confirmation
      const { details = "", summary = "" } = await send({ ...body, ...fields }, showProgress)
      close()
      const { executions = [], onSuccess = refreshQueries, reportPrefix = "", successText } = confirmation
      const report = withKeysOf(executions, [reportPrefix, summary].flat())
      const more = successText === undefined ? withKeysOf(executions, details) : ""
      keepDetails(route, report, more)
      // A user who has left the page does not see its notice.
      const isUnseen = location.href !== href && more.length > 0
      showToast(id, {
        title: isUnseen ? confirmation.title : title,
        text: isUnseen ? [report, " ", more].flat() : successText ?? report,
        phase: "succeeded"
      })
      // `onSuccess` can navigate, and must not take the user from a page that they have opened meanwhile.
      if (location.href === href) onSuccess()
      else refreshQueries()
    } catch (cause) {
      // A refusal often means that the page is out of date.
      refreshQueries()
      setBusy(false)
      if (dialog.current?.open) setProblem(describeFailure(cause, confirmation))
      else showToast(id, { title: confirmation.title, text: describeFailure(cause, confirmation), phase: "failed" })
    }
  }
  return (
    <dialog ref={dialog} aria-labelledby="question" onClose={close}>
      <form method="dialog" onSubmit={submit}>
        <h2 id="question">{confirmation.title}</h2>
        <div class="dialog-body">
          <div class="question">{confirmation.text}</div>
          {confirmation.form?.(changeFields)}
        </div>
        {problem === "" ? null : (
          <p class="problem" role="alert">
            <AdminText text={problem} />
          </p>
        )}
        <div class="actions end">
          <button
            type="button"
            class="button plain"
            data-first=""
            onClick={close}
          >
            Cancel
          </button>
          <button
            type="submit"
            class={`button ${confirmation.danger === true ? "danger" : "primary"}`}
            disabled={isBusy || fields === undefined}
          >
            {confirmation.confirmLabel}
          </button>
        </div>
      </form>
    </dialog>
  )
}

/** Shows the progress and the results of mutations, and announces the results to screen readers. */
export const Toasts = () => (
  <div class="toasts" role="status" aria-live="polite" aria-atomic="false">
    {Array.from(
      toasts.use(),
      ([id, { phase, text, title }]) => (
        <div key={id} class={`toast ${phase}`} aria-busy={phase === "running"}>
          {title === undefined ? null : <strong>{title.replace(/\?$/, "")}</strong>}
          <span>
            <AdminText text={text} />
          </span>
          {phase === "running"
            ? <progress aria-label="In progress" />
            : title !== undefined && (
              <Button
                small
                tone="plain"
                onPress={() => closeToast(id)}
              >
                Close
              </Button>
            )}
        </div>
      )
    )}
  </div>
)
