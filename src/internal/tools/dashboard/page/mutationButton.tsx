// The button for any operation that changes the store, which always asks for confirmation first. It is rendered only if
// the user may make its operation, so a view does not have to check.
import type { ComponentChildren } from "preact"
import type { MutationBody, MutationFields, OnlyFieldsOf, Operation } from "../api/types.ts"
import { Button } from "./components.tsx"
import { type Confirmation, confirmMutation } from "./confirmDialog.tsx"
import { useIsAllowed } from "./permissions.ts"

/** Passes the fields of a form to its dialog, which cannot be confirmed while they are `undefined`. */
export type SetFields<Name extends Operation> = <Given extends MutationFields<Name>>(
  fields: OnlyFieldsOf<Name, Given> | undefined
) => void

/** What the dialog does with the response. */
type Outcome = Pick<Confirmation, "executions" | "onSuccess" | "refusals" | "reportPrefix" | "send" | "successText">

/** Opens a confirmation dialog. `children` says what the mutation will do. */
export const MutationButton = <const Body extends MutationBody>(
  props: Outcome & {
    /** The verb on the button and on the dialog's confirm button. */
    readonly verb: string
    /** The object of the verb, for screen readers, if the page has several such buttons. */
    readonly object?: string | undefined
    readonly question: string
    /** Shows the object below the text, if its name does not tell it from others. */
    readonly subject?: ComponentChildren
    readonly body: OnlyFieldsOf<Body["operation"], Body>
    readonly form?: ((set: SetFields<Body["operation"]>) => ComponentChildren) | undefined
    readonly tone?: "plain" | "primary" | "danger"
    readonly large?: boolean
    readonly children: ComponentChildren
  }
) => {
  const { body, children, form, large, object, question, subject, tone = "plain", verb, ...outcome } = props
  const onPress = () =>
    confirmMutation({
      title: question,
      text: (
        <>
          <p>{children}</p>
          {subject}
        </>
      ),
      confirmLabel: verb,
      danger: tone === "danger",
      body,
      form,
      ...outcome
    })
  const isAllowed = useIsAllowed()
  return isAllowed(body.operation)
    ? (
      <Button small={large !== true} tone={tone} label={object && `${verb} ${object}`} onPress={onPress}>
        {verb} …
      </Button>
    )
    : null
}

/** The last column of a table whose rows have buttons. */
export const ACTIONS_COLUMN = { title: "Actions", hideTitle: true, alignEnd: true }
