//! The [`macro@boxed`] attribute.

use proc_macro::TokenStream;
use quote::{ToTokens as _, format_ident, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{FnArg, ItemFn, Lifetime, Pat, ReturnType, parse_macro_input, parse_quote};

/// Makes an `async fn` return a `BoxFuture`, so that its body is compiled only in its own crate.
///
/// The body of a plain `async fn` is compiled again in every crate that awaits it, together with every `async fn` that it
/// awaits. Use the attribute on large functions that other crates call. It costs one allocation per call.
///
/// The function must not be generic. Its references share one lifetime, without a `where` clause. The `async-trait` and
/// `async-recursion` crates add such a clause, which stops the compiler from caching its `Send` proofs.
#[proc_macro_attribute]
pub fn boxed(_: TokenStream, item: TokenStream) -> TokenStream {
    let mut function = parse_macro_input!(item as ItemFn);
    let signature = &mut function.sig;
    if signature.asyncness.is_none() || !signature.generics.params.is_empty() {
        let message = "`#[boxed]` needs an `async fn` without generic parameters";
        return syn::Error::new_spanned(signature, message).into_compile_error().into();
    }
    NameLifetimes.visit_signature_mut(signature);
    let output = match &signature.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => output.to_token_stream(),
    };
    signature.asyncness = None;
    signature.generics = parse_quote!(<'call>);
    signature.output = parse_quote!(-> ::std::pin::Pin<Box<dyn Future<Output = #output> + Send + 'call>>);

    // As in an `async fn`, the future owns every argument, including a guard that the body never uses.
    let mut captures = Vec::new();
    for (index, input) in signature.inputs.iter_mut().enumerate() {
        captures.push(match input {
            FnArg::Receiver(receiver) => {
                let this = receiver.self_token;
                quote!(let _receiver = &#this;)
            }
            FnArg::Typed(argument) => {
                let name = if let Pat::Ident(pattern) = &*argument.pat {
                    pattern.ident.clone()
                } else {
                    format_ident!("argument_{index}")
                };
                let pattern = std::mem::replace(&mut *argument.pat, parse_quote!(#name));
                quote!(let #name = #name; let #pattern = #name;)
            }
        });
    }
    let statements = &function.block.stmts;
    function.block = parse_quote!({ Box::pin(async move { #(#captures)* #(#statements)* }) });
    function.into_token_stream().into()
}

/// Replaces the elided lifetimes of a signature with `'call`.
struct NameLifetimes;

impl VisitMut for NameLifetimes {
    fn visit_receiver_mut(&mut self, receiver: &mut syn::Receiver) {
        if let syn::ReceiverKind::Reference(_, lifetime, _) = &mut receiver.kind {
            lifetime.get_or_insert(parse_quote!('call));
        }
        visit_mut::visit_receiver_mut(self, receiver);
    }

    fn visit_type_reference_mut(&mut self, reference: &mut syn::TypeReference) {
        reference.lifetime.get_or_insert(parse_quote!('call));
        visit_mut::visit_type_reference_mut(self, reference);
    }

    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = parse_quote!('call);
        }
    }

    // The references in `Fn(&T)` have lifetimes of their own.
    fn visit_parenthesized_generic_arguments_mut(&mut self, _: &mut syn::ParenthesizedGenericArguments) {}
}
