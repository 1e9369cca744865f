// The confirmation dialog that precedes every mutation, and the toast that reports the result. The dialog is a native
// modal `<dialog>`, which traps the keyboard focus and cancels on Escape.
import type { ComponentChildren } from "preact"
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks"
import { mutate, refreshQueries, RequestFailed } from "./api.ts"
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
  /** Default: refreshes every query on the page. */
  readonly onSuccess?: (() => void) | undefined
}

/** The open dialog. Each opening gets a new id, so that the component's state is reset. */
const openDialog = createSignal<{ readonly confirmation: Confirmation; readonly id: number } | undefined>(undefined)
let lastDialogId = 0
const toast = createSignal<{ readonly text: string; readonly id: number } | undefined>(undefined)
let lastToastId = 0

/** Opens a confirmation dialog, and sends the mutation if the user confirms. */
export const confirmMutation = (confirmation: Confirmation): void => {
  lastDialogId++
  openDialog.set({ confirmation, id: lastDialogId })
}

const showToast = (text: string): void => {
  lastToastId++
  toast.set({ text, id: lastToastId })
}

const TOAST_MILLIS = 8_000

/** Renders the open dialog, if any. */
export const ConfirmDialog = () => {
  const open = openDialog.use()
  return open === undefined ? null : <Dialog key={open.id} confirmation={open.confirmation} />
}

const Dialog = ({ confirmation }: { readonly confirmation: Confirmation }) => {
  const dialog = useRef<HTMLDialogElement>(null)
  const [fields, setFields] = useState<object | undefined>(confirmation.form === undefined ? {} : undefined)
  const [isBusy, setBusy] = useState(false)
  const [problem, setProblem] = useState("")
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
  const submit = async (event: Event) => {
    event.preventDefault()
    if (fields === undefined || isBusy) return
    setBusy(true)
    try {
      const { message } = await mutate({ ...confirmation.body, ...fields })
      close()
      showToast(message)
      const { onSuccess = refreshQueries } = confirmation
      onSuccess()
    } catch (cause) {
      setBusy(false)
      setProblem(cause instanceof RequestFailed ? cause.message : String(cause))
    }
  }
  return (
    <dialog ref={dialog} aria-labelledby="question" onClose={close}>
      <form method="dialog" onSubmit={submit}>
        <h2 id="question">{confirmation.title}</h2>
        <div class="question">{confirmation.text}</div>
        {confirmation.form?.(setFields)}
        {problem === "" ? null : <p class="problem" role="alert">{problem}</p>}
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

/** Shows the result of a mutation for a few seconds, and announces it to screen readers. */
export const Toast = () => {
  const last = toast.use()
  useEffect(() => {
    if (last === undefined) return
    const timer = setTimeout(() => toast.set(undefined), TOAST_MILLIS)
    return () => clearTimeout(timer)
  }, [last])
  return (
    <div class="toasts" role="status" aria-live="polite">
      {last === undefined ? null : <p key={last.id} class="toast">{last.text}</p>}
    </div>
  )
}
