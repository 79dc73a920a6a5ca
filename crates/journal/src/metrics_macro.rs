//! The macro with which dependent crates declare their metrics.

/// Defines a struct of metrics and its `register` function. Each line gives the field, its type,
/// its constructor, the metric name and any further arguments. The line's doc comment becomes the
/// help text.
#[macro_export]
macro_rules! metrics_table {
    (
        $(#[$about:meta])*
        $vis:vis struct $name:ident {
            $(
                #[doc = $help:literal]
                $seen:vis $field:ident: $type:ty = $make:ident($metric:literal $(, $more:expr)*);
            )*
        }
    ) => {
        $(#[$about])*
        #[derive(Debug, Clone)]
        $vis struct $name { $(#[doc = $help] $seen $field: $type,)* }

        impl $name {
            /// Registers every metric.
            ///
            /// # Errors
            /// When one of the names is already registered.
            pub fn register(
                registry: &prometheus::Registry,
            ) -> Result<$name, prometheus::Error> {
                Ok($name {
                    $($field: $make(registry, $metric, $help.trim_ascii() $(, $more)*)?,)*
                })
            }
        }
    };
}
